"""Bugs that make a watch miss or repeat changes, or start over, when a shard splits."""

from collections.abc import Iterator
from unittest.mock import patch

from kvstore.errors import Compacted
from kvstore.node.watch import positions
from kvstore.store.format import records
from kvstore.store.format.records import CHANGE_FIELDS, SAME_REVISION
from kvstore.store.splits.halves import Halves
from tests.sim.planted.plant import planted

TESTS = "tests/sim/stories/splits/test_watches.py"
INSIDE_A_REVISION = f"{TESTS}::test_a_watch_resumes_inside_a_revision_that_spans_both_halves"


@planted(0, "a child removes the other half's changes instead of blanking them", shown_by=INSIDE_A_REVISION)
def removes_foreign_changes() -> Iterator[None]:
    blanked = Halves._change_records

    def without_blanks(record: bytes) -> bytes:
        """The first change of each revision stays, so that only the ordinals shift, and no revision."""
        head, flat = records.unpack_change_head(record), records.unpack_flat_changes(record)
        changes = (flat[at : at + CHANGE_FIELDS] for at in range(0, len(flat), CHANGE_FIELDS))
        kept = [field for each in changes if each[0] or not each[2] & SAME_REVISION for field in each]
        return records.pack_change(head.clock_ms, head.last_revision, head.others, kept)

    def removed(halves: Halves, record: bytes) -> tuple[bytes, ...]:
        return tuple(map(without_blanks, blanked(halves, record)))

    with patch.object(Halves, "_change_records", removed):
        yield


@planted(0, "a child tells watches of the other half's changes", shown_by=INSIDE_A_REVISION)
def tells_foreign_changes() -> Iterator[None]:
    with patch.object(Halves, "_change_records", lambda halves, record: (record, record)):
        yield


@planted(
    0,
    "a position with more entries than the node's map has ranges is reported as compacted",
    shown_by=f"{TESTS}::test_a_watch_resumes_at_a_node_that_has_not_heard_of_the_seal",
)
def longer_position_is_compacted() -> Iterator[None]:
    collapse = positions.collapse

    def by_length(entries, shard_map, wanted, what):
        if len(entries) > 1 << shard_map.bits:
            raise Compacted(f"the {what} has a different number of shards")
        return collapse(entries, shard_map, wanted, what)

    with patch.object(positions, "collapse", by_length):
        yield
