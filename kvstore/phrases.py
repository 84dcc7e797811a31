"""The parts of messages that programs read. They are a format, and `tests/compat/test_phrases.py` pins them.

Decide by an error's type, a field or a code, so that its message is free to change. Words belong here only if
a message or a stored format has no room for a code. Whatever writes such a message takes the words from here.
"""

import re
from typing import Final, Literal

# ---- whole values, which serve as their own code -------------------------------------------------

HOLD_RAN_OUT: Final = "the hold ran out: its worker died or lost the network"
"""The error of a dead letter whose last worker has reported none."""
WRONG: Final = "its records are not those of a majority"
"""The damage of a replica that a majority contradicts: in replies, in the file `scrubs` and in the log."""
DISPUTED: Final = "no majority of the replicas agrees"
"""The verdict on each replica of a dispute."""
CONTRADICTED: Final = "shard {}: a snapshot has replaced differing values"
"""In a node's trouble `state_hash`, while it keeps the replaced tablet aside."""
END_OF_BACKUP: Final = "the end of a backup"
"""What the seal of a pinned shard waits for, in the balancer's status report."""

# ---- the reasons of a quarantine, which the log stores as text -----------------------------------
# Only `_may_be_mistaken` in `node/repair/offline.py` reads them.

TABLET_GONE: Final = "tablet {} is gone"
TABLET_TOO_OLD: Final = "tablet is at {}, below the snapshot at {} it came from"
ENTRIES_MISSING: Final = "entries {}..{} are missing"
TABLET_UNOPENED: Final = "tablet {} does not open: "
INCOMPLETE: Final = "it is incomplete: "


def pattern_of(*templates: str) -> re.Pattern[str]:
    """Match any of the templates, with one word in the place of each `{}`."""
    return re.compile("|".join(r"\S+".join(map(re.escape, each.split("{}"))) for each in templates))


# ---- Redis errors, which leaders store and forward as the one line that the client gets ----------

OUTCOME_UNKNOWN: Final = "ERR outcome unknown"
"""Serves as an error code, also for users' programs."""
PAST_DEADLINE: Final = "before its deadline"
PARTLY_FLUSHED: Final = "ERR only databases"
QUOTA: Final = "quota"
"""Begins the message of `QuotaExceeded`, and so follows `OOM`."""
_LIMIT: Final = (
    r"ERR (?:the|this|a|with|SORT) .*?(?:(redis\.(?:(?:command|reply|write|script)_bytes|script_ms)_max"
    r"|timeouts\.request_s)|((?:key|value)_bytes_max)|no setting raises|the limit is \d|its limit of \d)"
)

type RedisErrorKind = Literal[
    "timed_out", "unknown", "partly_flushed", "quota", "reply_too_large", "too_large"
]
_KINDS: Final[dict[RedisErrorKind, str]] = {
    "timed_out": f"{OUTCOME_UNKNOWN}: .* {PAST_DEADLINE}",
    "unknown": OUTCOME_UNKNOWN,
    "partly_flushed": PARTLY_FLUSHED,
    "quota": f"OOM {QUOTA}",
    "reply_too_large": "ERR .*reply_bytes_max",
    "too_large": "ERR .*_bytes_max",
}


def kind_of(error: str) -> RedisErrorKind | None:
    """Tell apart errors that share a Redis error code. The first kind that matches counts."""
    return next((kind for kind, pattern in _KINDS.items() if re.match(pattern, error)), None)


def limit_in(error: str) -> str | None:
    """Return the setting that a Redis error names as exceeded, or "fixed" for a limit without a setting."""
    if (found := re.match(_LIMIT, error)) is None:
        return None
    return f"limits.{found[2]}" if found[2] else found[1] or "fixed"
