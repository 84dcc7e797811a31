"""A command that keeps exceeding a limit shows in the log, the metrics and `doctor`."""

from random import Random
from unittest.mock import patch

import pytest

from kvstore.ports.redis.resp import refusals
from kvstore.server.measures import measures_of
from kvstore.service.diagnosis import checks
from kvstore.service.diagnosis.samples import ClusterSample, Metrics, NodeScrape
from tests.sim.stages.redis_stages import RedisScript
from tests.sim.stages.script import N2
from tests.sim.world.redis_link import Link

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("words", "limit"),
    [
        (["EVAL", "return string.rep('x', 30000)", 0], "redis.reply_bytes_max"),
        (["SETRANGE", "a", 30000, "x"], "redis.write_bytes_max"),
        (["SET", "a", "x" * 30000], "redis.write_bytes_max"),
        (["SET", "k" * 9000, "x"], "limits.key_bytes_max"),
        (["SADD", "s", "m" * 17_000], "fixed"),
    ],
)
def test_repeated_refusals_are_reported_with_the_command_and_the_setting(words, limit) -> None:
    script = RedisScript(redis={"reply_bytes_max": 20_000, "write_bytes_max": 20_000})
    metrics = script.process(N2).api.service.backend.metrics
    link = Link(script.process(N2), Random(1), lambda _: None)

    def doctor_after(count):
        link.send(["GET", "a"], ["INCRBY", "a", "x"], *[words] * count)
        script.run(1.5)
        scrapes = {N2: NodeScrape(Metrics(measures_of(metrics).series))}
        return str(checks._redis_limits(ClusterSample(0.0, None, [], [], scrapes)))

    with patch.object(refusals.log, "warning") as warning, patch.object(refusals, "FORGET_S", 8.0):
        assert "redis limits" not in doctor_after(2)
        assert f"refused: {words[0]} by {limit.replace('fixed', 'a fixed limit')} (5 times)" in doctor_after(
            3
        )
        script.run(8.0)
        assert "redis limits" not in doctor_after(1)
    assert [call.args[1:3] for call in warning.call_args_list] == [(words[0], 3)]
    [total] = metrics.select(["kv_redis_refusals_total"])
    assert (total.labels, total.value) == ({"command": words[0].lower(), "limit": limit}, 6)


def counts(script):
    found = script.process(N2).api.service.backend.metrics.select(["kv_redis_refusals_total"])
    return {(each.labels["command"], each.labels["limit"]): each.value for each in found}


def test_a_multi_counts_once() -> None:
    script = RedisScript(redis={"write_bytes_max": 20_000})
    Link(script.process(N2), Random(1), lambda _: None).send(
        ["MULTI"], *[["SET", "a", "x" * 9000]] * 6, ["EXEC"]
    )
    script.run(1.5)
    assert counts(script) == {("exec", "redis.write_bytes_max"): 1}


def test_timeouts_count_if_they_follow_each_other() -> None:
    script = RedisScript()
    link = Link(script.process(N2), Random(1), lambda _: None)
    script.sift(lambda source, target, message: not getattr(message, "entries", ()))
    for _ in range(2):
        link.send(*[["SADD", "s", "m"]] * 5)
        script.run(6.0)
    assert counts(script) == {("sadd", "timeouts.request_s"): 2}
