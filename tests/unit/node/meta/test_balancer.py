"""Which desired placements the balancer may overwrite."""

from kvstore.node.meta.balancer import _new_record
from kvstore.node.meta.cluster_map import DesiredPlacement, decode_placement, encode
from kvstore.types import NodeId

FOUNDED, BY_HAND, PLANNED = (
    DesiredPlacement(tuple(NodeId(f"n{number}") for number in desired))
    for desired in ((1, 2, 3), (1, 2, 4), (1, 2, 5))
)


def test_a_desired_placement_replaces_only_the_one_that_was_planned_from() -> None:
    before = FOUNDED
    written = _new_record(encode(before), before=before, desired=PLANNED)
    assert written is not None
    assert decode_placement(written) == PLANNED
    assert _new_record(encode(BY_HAND), before=before, desired=PLANNED) is None
    assert _new_record(encode(BY_HAND), before=None, desired=PLANNED) is None
    assert _new_record(None, before=before, desired=PLANNED) is None
    assert _new_record(None, before=None, desired=PLANNED) is not None
