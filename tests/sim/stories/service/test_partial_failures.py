"""One of several shards fails a request: the caller gets the error, and the node keeps running."""

import pytest

from kvstore.errors import Unavailable
from kvstore.store.machine import Machine
from kvstore.store.queries import Query
from tests.sim.stages.script import N1, N2, Script


def test_a_scan_that_one_shard_fails_before_another_answers_is_an_error_and_no_more(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Regression: the last answer raised the first answer's error in the replica host's loop, which ended the
    process."""
    script = Script(shards=2)
    script.start()
    script.lead(N1, 0, 1)
    script.fill(N1, 8)
    failing = script.replica(N1, 0).machine
    query = Machine.query

    def query_or_fail(machine: Machine, asked: Query[object]) -> object:
        if machine is failing:
            raise Unavailable("damaged")
        return query(machine, asked)

    monkeypatch.setattr(Machine, "query", query_or_fail)
    assert script.ask(N1, "GET", "/v1/kv?prefix=k").status == 503
    monkeypatch.undo()
    assert script.ask(N1, "GET", "/v1/kv?prefix=k").status == 200
    assert not script.exits


def test_usage_keeps_its_timeout_while_a_node_hangs() -> None:
    script = Script()
    script.start()
    script.lead(N1)
    script.process(N2).runtime.paused_until = script.world.now + 60
    usage = script.send(N1, "GET", "/v1/usage", b"", {"KV-Timeout": "300ms"})
    script.run(0.3)
    assert usage.status == 200
