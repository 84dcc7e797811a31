"""What the steward may write over."""

from kvstore.node.meta.cluster_map import DesiredPlacement, decode_placement, encode
from kvstore.node.meta.steward import _wished
from kvstore.types import NodeId

FOUNDED, BY_HAND, PLANNED = (
    tuple(NodeId(f"n{number}") for number in homes) for homes in ((1, 2, 3), (1, 2, 4), (1, 2, 5))
)


def test_a_wish_replaces_only_the_one_that_was_planned_from() -> None:
    before = DesiredPlacement(FOUNDED)
    written = _wished(encode(before), before=before, homes=PLANNED)
    assert written is not None
    assert decode_placement(written).homes == PLANNED
    assert _wished(encode(DesiredPlacement(BY_HAND)), before=before, homes=PLANNED) is None
    assert _wished(encode(DesiredPlacement(BY_HAND)), before=None, homes=PLANNED) is None
    assert _wished(None, before=before, homes=PLANNED) is None
    assert _wished(None, before=None, homes=PLANNED) is not None
