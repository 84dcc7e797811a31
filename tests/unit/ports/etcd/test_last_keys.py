"""With a key index, a Range in descending order reads from the end of its range."""

import math
from itertools import product

from kvstore.store import commands
from kvstore.store.etcd.tree import DESCENDING
from kvstore.store.key_index.ops import IndexKeys
from kvstore.store.kv.ops import SeparateValues
from tests.support.etcd_calls import EtcdNode


def test_the_last_keys_are_the_same_as_without_an_index():
    node = EtcdNode(shard_count=1)
    for key in b"abcdef":
        node.call("Put", key=bytes([key]), value=bytes([key]) * 200_000)

    def answers():
        cases = product((b"", b"\0", b"a", b"b", b"e"), (1, 2, 3, 5, 2**63 - 1), (False, True))
        return [
            node.call("Range", key=b"b", range_end=end, limit=limit, keys_only=only, sort_order=DESCENDING)
            for end, limit, only in cases
        ]

    expected = answers()
    for op in (SeparateValues(), IndexKeys(100)):
        node.router.write(0, commands.encode(None, [op]), False, math.inf)
    assert node.router.machines[0].has_key_index
    assert answers() == expected
