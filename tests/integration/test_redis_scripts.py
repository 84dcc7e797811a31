"""Scripts on real nodes. `tests/unit/ports/redis/lua` has the details of the sandbox and the child
process."""

from contextlib import closing

import pytest

from kvstore.base.config import split_address
from kvstore.ports.redis.engine.stored_scripts import sha_of
from tests.support.real_redis import RespPeer
from tests.support.redis_nodes import redis_cluster

COUNT = b"return redis.call('INCR', 'n')"


@pytest.mark.slow
def test_a_bad_script_fails_alone_and_a_loaded_one_serves_every_node(tmp_path):
    with redis_cluster(tmp_path, redis={"script_bytes_max": 1 << 20}) as cluster:
        problems = {
            b"while true do end": b"script_ms_max",
            b"pcall(string.rep, 'x', 2^30)": b"script_bytes_max",
        }
        first, *others = (RespPeer(split_address(address)) for address in cluster.redis.values())
        with closing(first), closing(others[0]), closing(others[1]):
            first.exchange([[b"SCRIPT", b"LOAD", COUNT]])
            for database, (peer, (bad, limit)) in enumerate(zip(others, problems.items(), strict=True)):
                assert peer.exchange([[b"SELECT", b"%d" % database]]) == [("+", b"OK")]
                (kind, error), counted = peer.exchange(
                    [[b"EVAL", b"redis.call('SET', 'n', 9) " + bad, b"0"], [b"EVALSHA", sha_of(COUNT), b"0"]]
                )
                assert (kind, limit in error, counted) == ("-", True, (":", b"1")), error
