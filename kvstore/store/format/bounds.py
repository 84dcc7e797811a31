"""Limits that affect what an entry does to a tablet, and are therefore replicated state.

A tablet is the database of one replica.

If apply read them from the node's configuration, replicas with different files would diverge. So a tablet
starts with these defaults and changes them only by a `SetLimits` op (see `Machine.limits_to_propose`).
"""

from typing import Annotated

import msgspec

type Count = Annotated[int, msgspec.Meta(ge=0, le=1 << 53)]


class StoreLimits(msgspec.Struct, frozen=True, array_like=True):
    """Stored by position: add fields only at the end."""

    history_revisions: Count = 100_000
    """Old versions stay readable for this many revisions, but no longer than `history_ms`."""
    history_ms: Count = 600_000
    session_lifetime_ms: Count = 600_000
    """How long a write's result is stored for retries, unless the client acknowledges it earlier."""
    session_window: Annotated[int, msgspec.Meta(ge=1, le=1 << 20)] = 1024
    """A session forgets the sequences that are this far behind its newest one."""
    sessions_bytes_max: Count = 64 << 20
    """A tablet accepts no new session once its stored results reach this size."""
    session_share_bytes_max: Count = 16 << 20
    """Like `sessions_bytes_max`, for the sessions of one principal (`Sessions.has_room`)."""
    result_bytes_max: Annotated[int, msgspec.Meta(ge=1024, le=1 << 30)] = 16 << 10
    """Larger results are stored without the values that they contain."""
