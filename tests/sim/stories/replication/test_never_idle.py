"""Nothing waits for a busy replica to have applied all that is committed, since that may never happen."""

from contextlib import contextmanager

import pytest

from tests.sim.stages.bank import OPENING, Bank
from tests.sim.stages.script import N1, N2, N3
from tests.sim.world.slices import slices
from tests.sim.world.slow_apply import without_write_queues


@contextmanager
def never_idle(bank, *replicas):
    script = bank.script

    def write(replica, key):
        if len(replica.committed) < 4:
            script.send(N1, "PUT", f"/v1/kv/{key}", b"x")
        script.world.after(0.02, write, replica, key)

    with without_write_queues, slices(1, lambda each: 0.03 if each in replicas else 0):
        for replica in replicas:
            write(replica, bank.key_in(replica.shard, "busy"))
        script.run(1)
        yield
        assert all(each.committed for each in replicas)


def test_busy_leaders_resolve_the_transaction_of_a_dead_coordinator():
    script = (bank := Bank()).script
    with never_idle(bank, script.replica(N1, 0), script.replica(N2, 1)):
        bank.transfer(N3)
        script.run(0.05)
        script.kill(N3)
        bank.wait_until_held(0, 1)
        script.run_until(lambda: not bank.open_intents(), 10, "the transaction is resolved")
        assert [int(script.value(N1, each)) for each in bank.accounts[:2]] == [OPENING - 1, OPENING + 1]


@pytest.mark.parametrize("node", [N1, N2])
def test_a_busy_replica_stays_fresh_and_ready(node):
    script = (bank := Bank()).script
    with never_idle(bank, script.replica(node)):
        script.run(4)
        assert float(script.get(node, bank.accounts[0], "stale").headers["KV-Staleness"]) < 2
        assert script.value(node, bank.accounts[0], "lease") == str(OPENING)
        assert script.ask(node, "GET", "/readyz").status == 200
