"""Two releases in one cluster: the old one gets nothing that it cannot read."""

from __future__ import annotations

import json

import pytest

from kvstore.levels import LONG_KEYS
from kvstore.node.boot.identity import DirectoryRefused
from kvstore.node.features import SUPPORTED
from tests.sim.runs.rolling_upgrade import ReleaseWatch
from tests.sim.stages.script import N1, N2, N3, Script


def founded_at_level_0() -> Script:
    script = Script()
    script.cluster.on_process = ReleaseWatch(script.violations).watch
    for machine in script.cluster.machines.values():
        machine.supported = 0
    script.start()
    script.run(1.0)
    return script


def upgrade(script: Script, *names) -> None:
    for name in names:
        script.kill(name)
        script.cluster.machines[name].supported = SUPPORTED
        script.restart(name)
        script.run(4.0)


@pytest.mark.slow
def test_upgraded_nodes_write_nothing_new_while_one_node_is_old() -> None:
    script = founded_at_level_0()
    upgrade(script, N1, N2)
    script.check()


@pytest.mark.slow
def test_the_old_release_does_not_start_once_the_level_is_raised() -> None:
    script = founded_at_level_0()
    upgrade(script, N1, N2, N3)
    assert script.ask(N1, "POST", "/v1/cluster/upgrade").status == 200
    script.kill(N3)
    script.cluster.machines[N3].supported = 0
    assert isinstance(script.try_to_start(N3), DirectoryRefused), "the old release starts"


@pytest.mark.parametrize("others", [["incr"], ["incr", "get", "incr"]])
def test_a_batch_with_a_long_key_is_applied_once_if_retried_after_the_upgrade(others) -> None:
    script = Script(nodes=1)
    script.cluster.machines[N1].supported = LONG_KEYS - 1
    script.start()
    script.run(1.0)
    ops = [{"op": "delete", "key": "k" * 5000}, *({"op": op, "key": "count"} for op in others)]
    headers = {"Content-Type": "application/json", "Idempotency-Key": "once"}

    def statuses():
        answer = script.ask(N1, "POST", "/v1/batch", json.dumps({"ops": ops}).encode(), headers)
        return [each["status"] for each in json.loads(answer.body)["results"]]

    first = statuses()
    upgrade(script, N1)
    assert script.ask(N1, "POST", "/v1/cluster/upgrade").status == 200
    assert statuses() == first == [413] + [200] * len(others)
    assert script.value(N1, "count") == str(others.count("incr"))
