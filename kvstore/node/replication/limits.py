"""The bounds on what one replica queues, puts into an entry, and applies at once."""

from typing import NamedTuple

from kvstore.store.slices import SLICE_WORK

DEFER_ENTRIES_MAX = 64
DEFER_BYTES_MAX = 512 << 10
"""A follower may let this many entries and bytes wait, to apply them together."""

COPYING_COMMANDS_MAX = 8
"""The most commands in one entry that may each copy megabytes of stored data (`commands.copies`). An entry's
results and new records stay in memory until it ends."""


class ReplicaLimits(NamedTuple):
    queue_ops_max: int = 10_000
    queue_bytes_max: int = 32 << 20
    waiting_bytes_max: int = 64 << 20
    """The most bytes in the shard's write queue (`flow/write_queue.py`), where writes wait before they are
    enqueued here."""
    entry_commands_max: int = 1000
    entry_bytes_max: int = 128 << 10
    apply_bytes_max: int = 128 << 10
    """The payload applied in one slice, before other shards and the network get their turn. The objects of
    one slice should fit into the processor's L2 cache: with 1 MiB a put costs 15 % more."""
    committed_bytes_max: int = DEFER_BYTES_MAX
    """While more than this waits to be applied, further committed entries stay in the log."""
    apply_work: int = SLICE_WORK
    """Entries are applied in slices of this much work. A slice may end in the middle of an entry
    (`store/slices.py`)."""
