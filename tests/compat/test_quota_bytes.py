"""Golden bytes of the meta shard's record of quotas, which backups hold too."""

from kvstore.node.quotas.record import Quota, decode, encode

GOLDEN = (
    b'{"a":{"prefix":"logs/","max_bytes":1024},"b":{"etcd":"","max_keys":0},'
    b'"c":{"redis":0,"max_bytes":1,"max_keys":2},"d":{"queue":"jobs","max_keys":9},'
    b'"e":{"queue_prefix":"shop/","max_keys":9}}'
)
QUOTAS = {
    "a": Quota(prefix="logs/", max_bytes=1024),
    "b": Quota(etcd="", max_keys=0),
    "c": Quota(redis=0, max_bytes=1, max_keys=2),
    "d": Quota(queue="jobs", max_keys=9),
    "e": Quota(queue_prefix="shop/", max_keys=9),
}


def test_quotas_are_written_as_the_golden_bytes_and_read_from_them() -> None:
    assert (encode(QUOTAS), decode(GOLDEN)) == (GOLDEN, QUOTAS)
