"""A follower estimates the shard's clock from messages, which take varying times."""

import pytest

from tests.sim.stages.redis_channels import Client
from tests.sim.stages.redis_stages import RedisScript
from tests.sim.stages.script import N1, N2, N3

AT_THE_LEADER = "EVAL", "return redis.call('pttl', 'lock')", 0


def test_a_ttl_never_rises_at_one_node():
    script = RedisScript()
    client, seen = Client(script, N2), []
    client("SET lock me PX 60000")
    for turn in range(200):
        script.cluster.network.delays[N1, N2] = 0.04 * (turn % 3 == 0)
        if turn % 2:
            seen.append(client(*AT_THE_LEADER))
        for _ in range(3):
            client.link.send(["PTTL", "lock"])
            script.run(0.003)
        script.run_until(lambda: len(client.received) == 3, 5.0, "the answers")
        seen += client.received
        client.received.clear()
    assert seen == sorted(seen, reverse=True)
    assert seen[0] - seen[-1] > 1800


@pytest.mark.parametrize(("command", "reply"), [("GET lock", None), ("KEYS *", []), ("DBSIZE", 0)])
def test_a_follower_that_has_not_heard_the_clock_since_its_start_serves_no_expired_key(command, reply):
    script = RedisScript()
    Client(script, N1)("SET lock me PX 400")
    script.run(0.1)
    script.kill(N2)
    script.run(0.1)
    script.kill(N3)
    script.run(0.3)
    script.restart(N2)
    assert Client(script, N2)(command) == reply
