"""A mix of writes that is served in time without a line is also served with one."""

import json
import random
from functools import partial
from typing import NamedTuple
from unittest.mock import patch

import pytest

from kvstore.node.replication.overload import Overload
from tests.sim.stages.script import N1, Script
from tests.sim.world import slow_apply

BYTES_PER_S = 100_000
LOAD_S = 4.0


class Kind(NamedTuple):
    method: str
    target: str
    body: bytes
    apply_s: float


class Callers(NamedTuple):
    kind: Kind
    begin_s: float
    work_s: float
    """How long it takes to apply one write of each caller."""
    spread_s: float
    """They begin within this time."""
    do_repeat: bool


def batch(**fields):
    return json.dumps({"ops": [{"key": f"costly{each}", **fields} for each in range(5)]}).encode()


def cost_in_bytes(payload):
    """As in a real tablet, most of the work for a small write does not depend on its size."""
    return len(payload) + 1000 * payload.count(b"costly") + 5000 * payload.count(b"range/")


KINDS = [
    *(
        Kind("PUT", "/v1/kv/costly", bytes(size), 0.01 + size / BYTES_PER_S)
        for size in (1, 1000, 8000, 20_000)
    ),
    Kind("DELETE", "/v1/kv/costly", b"", 0.01),
    Kind("DELETE", "/v1/kv?prefix=range/&confirm=*", b"", 0.05),
    Kind("POST", "/v1/batch", batch(op="delete"), 0.05),
    Kind("POST", "/v1/batch", batch(op="put", value="v"), 0.05),
]


def draw_callers(rng):
    shapes = [
        (rng.uniform(0.1, 1), 0.1, True),
        (rng.uniform(0.2, 2), 0.2, False),
        (rng.uniform(0.2, 2), 4, False),
    ]
    return Callers(rng.choice(KINDS), rng.uniform(0, 1.5), *rng.choice(shapes))


def longest_wait_s(mix):
    script, waits_s, open_count = Script(), [], 0

    def send(callers):
        nonlocal open_count
        open_count += 1
        method, target, body, _ = callers.kind
        done = partial(on_answer, callers, script.world.now)
        script.cluster.request(N1, method, target, {"KV-Timeout": "30s"}, body, done)

    def on_answer(callers, sent_at, response):
        nonlocal open_count
        open_count -= 1
        assert response.status in (200, 201)
        waits_s.append(script.world.now - sent_at)
        if callers.do_repeat and script.world.now < ends_at:
            send(callers)

    script.start()
    script.run(2.0)
    script.lead(N1)
    slow_apply.slow_down(script.process(N1), BYTES_PER_S, size_of=cost_in_bytes)
    ends_at = script.world.now + LOAD_S
    for callers in mix:
        count = int(callers.work_s / callers.kind.apply_s) + 1
        for number in range(count):
            script.world.after(callers.begin_s + callers.spread_s * number / count, partial(send, callers))
    script.run(LOAD_S + 1.5)
    script.run_until(lambda: not open_count, 30.0, "all writes are answered")
    return max(waits_s)


@pytest.mark.parametrize("seed", [0, *(pytest.param(each, marks=pytest.mark.slow) for each in range(1, 20))])
def test_a_line_makes_the_longest_wait_no_longer(seed):
    rng = random.Random(seed)
    mix = [draw_callers(rng) for _ in range(rng.randint(2, 4))]
    with patch.object(Overload, "watch", lambda *_: None):
        without_s = longest_wait_s(mix)
    assert longest_wait_s(mix) <= 1.05 * without_s + 0.05
