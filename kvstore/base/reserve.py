"""The reserve above a limit that all callers share, so that one caller's leak does not lock out the others.

Replicas apply entries by this rule (`store/sessions.py`), so a change of it needs a feature level.
"""

from typing import Final

RESERVE_DIVISOR: Final = 8
LITTLE_DIVISOR: Final = 64


def fits_reserve(limit: int, total: int, held: int) -> bool:
    """Whether a caller that has `held` so far may bring the use of all callers to `total`."""
    return held * LITTLE_DIVISOR < limit and total <= limit + limit // RESERVE_DIVISOR


def caller_label(user: str, address: str) -> str:
    """Names a caller: a verified user, or "", at an address."""
    return f"{user}@{address}" if user else address
