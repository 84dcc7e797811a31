"""The golden bytes of the meta shard's records `restored` and `served`."""

from kvstore.node.features import RESTORED_KEY, SERVED_KEY
from kvstore.node.meta.cluster_map import ClusterMap, ClusterSettings

ROWS = [(b"restored", b""), (b"served", b"")]


def test_the_records_are_read_from_the_golden_bytes_and_written_as_them() -> None:
    cluster_map = ClusterMap({}, ClusterSettings(3, 8))
    cluster_map.take(ROWS, 1)
    assert cluster_map.milestones == {RESTORED_KEY, SERVED_KEY}
    assert set(ROWS) <= set(cluster_map.rows())
