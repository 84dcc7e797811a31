"""The golden bytes of the meta shard's record `successor`."""

from kvstore.node.meta.cluster_map import ClusterMap, ClusterSettings, Successor

ROW = b"successor", b'{"number":7,"name":"lyon"}'


def test_the_record_is_read_from_the_golden_bytes_and_written_as_them() -> None:
    cluster_map = ClusterMap({}, ClusterSettings(3, 8))
    cluster_map.take([ROW], 1)
    assert cluster_map.successor == Successor(7, "lyon")
    assert ROW in cluster_map.rows()
