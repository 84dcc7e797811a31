"""The durable state that a replica starts from."""

from collections.abc import Sequence

import msgspec

from kvstore.core.raft.messages import Configuration, Entry, HardState, SnapshotMeta
from kvstore.types import LogIndex, Term

NO_SNAPSHOT = SnapshotMeta(LogIndex(0), Term(0), Configuration())
"""The start of a new group's log."""


class Restored(msgspec.Struct, frozen=True):
    hard_state: HardState
    entries: Sequence[Entry]
    """The live log, ascending without a gap."""
    snapshot: SnapshotMeta
    """The index and term of an entry that the state machine has applied; `NO_SNAPSHOT` in a new group."""
    applied: LogIndex
    configuration: Configuration
    """The configuration in effect at `applied`."""
