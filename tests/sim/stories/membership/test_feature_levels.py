"""Two releases in one cluster: the old one gets nothing that it cannot read."""

from unittest.mock import patch

import pytest

from kvstore.levels import OLDEST
from kvstore.node.boot.identity import DirectoryRefused
from kvstore.node.features import LEVELS, SUPPORTED
from kvstore.wire import peer
from tests.sim.runs.rolling_upgrade import ReleaseWatch
from tests.sim.stages.script import N1, N2, N3, Script


def founded_by_the_previous_release() -> Script:
    script = Script()
    script.cluster.on_process = ReleaseWatch(script.violations).watch
    for machine in script.cluster.machines.values():
        machine.supported = OLDEST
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
    # Pretend that the previous release lacks a message that every leader sends.
    with patch.dict(LEVELS, {SUPPORTED: LEVELS[SUPPORTED]._replace(messages=(peer.ShardReports,))}):
        script = founded_by_the_previous_release()
        upgrade(script, N1, N2)
        script.check()


@pytest.mark.slow
def test_the_old_release_does_not_start_once_the_level_is_raised() -> None:
    script = founded_by_the_previous_release()
    upgrade(script, N1, N2, N3)
    assert script.ask(N1, "POST", "/v1/cluster/upgrade").status == 200
    script.kill(N3)
    script.cluster.machines[N3].supported = OLDEST
    assert isinstance(script.try_to_start(N3), DirectoryRefused), "the old release starts"
