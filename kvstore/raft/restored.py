"""The durable state that a replica starts from."""

from collections.abc import Sequence

import msgspec

from kvstore.raft.evicted import Run
from kvstore.raft.messages import Configuration, Entry, HardState, SnapshotMeta
from kvstore.types import LogIndex, Term

NO_SNAPSHOT = SnapshotMeta(LogIndex(0), Term(0), Configuration())
"""The start of a new group's log."""


class Restored(msgspec.Struct, frozen=True):
    hard_state: HardState
    entries: Sequence[Entry]
    """The end of the log, ascending without a gap. It has all entries that may not be committed."""
    snapshot: SnapshotMeta
    """The index and term of an entry that the state machine has applied; `NO_SNAPSHOT` in a new group."""
    applied: LogIndex
    configuration: Configuration
    """The configuration in effect at `applied`."""
    evicted: Sequence[Run] = ()
    """The entries before `entries`, which stay on disk."""
    evicted_changes: Sequence[Entry] = ()
    """The membership changes among `evicted` that may not be applied."""
