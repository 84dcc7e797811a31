"""Two of three nodes are lost permanently, and the shards are recovered from the third node's replicas.

After the loss of a majority all shards continue from the copies that are left, but not before transactions
are resolved; torn transactions are listed.
"""

from typing import Any

import msgspec
import pytest

from kvstore.node.disk.maintenance import MaintenanceSettings
from kvstore.node.meta.cluster_map import REMOVED
from kvstore.types import META_SHARD, NodeId, ShardId
from tests.sim.stages.bank import JSON, OPENING, Bank, incr
from tests.sim.stages.recovering import (
    DEAD,
    REVISION,
    ask,
    done,
    leave_behind,
    lose,
    recover,
    reset_invariants,
)
from tests.sim.stages.script import N1, N2, N3, Script
from tests.support.shares import few_slow

N4, N5 = NodeId("n4"), NodeId("n5")


def transfer_on_and_on(bank: Bank, seconds: float) -> None:
    """Transfer 1 from the first account to the second every few milliseconds, from every node."""
    for step in range(int(seconds / 0.004)):
        bank.script.world.after(0.004 * step, bank.transfer, (N1, N2, N3)[step % 3], 0, 1)


def check_sum(bank: Bank, torn: list[Any]) -> None:
    """Check that only the torn transfers have changed the sum, by one each."""
    amounts = {bank.accounts[0]: -1, bank.accounts[1]: 1}
    missing = sum(amounts[key] for each in torn for key in each["keys"])
    assert all(each["certain"] for each in torn)
    assert sum(bank.balances()) - 3 * OPENING == missing


@pytest.mark.parametrize("seed", few_slow(range(8), 3))
def test_all_shards_go_on_from_the_copies_that_are_left(seed: int) -> None:
    bank = Bank(seed)
    script = bank.script
    transfer_on_and_on(bank, 1.0)
    script.run(0.7)
    lose(script, N2, N3)
    script.run(2.0)
    assert script.get(N1, bank.accounts[0]).status in (503, 504)
    plan = done(script, "plan", dead=DEAD)
    assert [row["shard"] for row in plan["shards"]] == [META_SHARD, 0, 1, 2, 3]
    assert {row["node"] for row in plan["shards"]} == {N1}
    assert not script.cluster.has_all_leaders(), "a plan changes nothing"
    check_sum(bank, recover(script))
    bank.settle()
    assert done(script, "plan", dead=DEAD) == {"shards": [], "unsettled": [], "torn": []}


@pytest.mark.parametrize("seed", few_slow(range(8), 3))
def test_the_sum_is_wrong_by_what_is_named_as_torn_and_nothing_else(seed: int) -> None:
    bank = Bank(seed)
    script = bank.script
    transfer_on_and_on(bank, 1.0)
    script.run(0.4)
    # n1 leads the first account's shard, so it has all of that shard's entries.
    leave_behind(script, 1)
    script.run(0.3)
    lose(script, N2, N3)
    script.network.sift = None
    script.run(2.0)
    torn = recover(script)
    assert torn
    check_sum(bank, torn)
    bank.settle()


@pytest.mark.slow
def test_a_transaction_of_which_only_one_part_is_left_is_named() -> None:
    bank = Bank()
    script = bank.script
    script.run(1.0)
    leave_behind(script, 1)
    transfer = bank.transfer(N3)
    script.run_until(lambda: transfer.is_done, 3.0, "the transfer is answered")
    assert transfer.status == 200
    lose(script, N2, N3)
    script.network.sift = None
    script.run(2.0)
    torn = recover(script)
    assert [(each["done"], each["lost"], each["keys"]) for each in torn] == [([0], [1], [bank.accounts[0]])]
    assert bank.balances() == [OPENING - 1, OPENING, OPENING]
    bank.settle()


@pytest.mark.slow
def test_no_request_is_served_before_transactions_are_settled() -> None:
    bank = Bank()
    script = bank.script
    lose(script, N2, N3)
    script.run(2.0)
    done(script, "take", dead=DEAD)
    reset_invariants(script)

    def statuses() -> set[int]:
        return {
            script.get(N1, bank.accounts[0]).status,
            script.put(N1, bank.accounts[1], "0").status,
            bank.ask(N1, [{"op": "get", "key": account} for account in bank.accounts]).status,
        }

    assert statuses() == {503}
    script.cut_power(N1)
    script.restart(N1)
    script.run_until(script.cluster.has_all_leaders, 15.0, "leaders")
    assert statuses() == {503}
    assert done(script, "plan", dead=DEAD)["unsettled"] == [0, 1, 2, 3]
    done(script, "settle")
    done(script, "open")
    assert bank.balances() == [OPENING] * 3


@pytest.mark.slow
def test_revisions_go_on_above_and_old_ones_are_compacted() -> None:
    script = Script(seed=4)
    script.start()
    script.put(N1, "a", "1")
    script.run(1.0)
    lose(script, N2, N3)
    script.run(2.0)
    recover(script)
    assert int(script.put(N1, "a", "2").headers["KV-Revision"]) > REVISION
    assert script.ask(N1, "GET", "/v1/kv/a?revision=1").status == 410


def test_a_lost_node_that_comes_back_is_refused_and_remembers_it() -> None:
    script = Script(seed=6)
    script.start()
    script.fill(N1, 5)
    script.run(1.0)
    lose(script, N2, N3)
    script.run(2.0)
    recover(script)
    script.restart(N2, N3)
    script.run_until(lambda: len(script.exits) == 2, 10.0, "both stop")
    assert {name for name, _ in script.exits} == {N2, N3}
    assert all("was removed" in str(error) for _, error in script.exits)
    script.run(1.0)
    refusal = script.try_to_start(N2)
    assert refusal is not None
    assert "was removed" in str(refusal)
    assert script.value(N1, "k3") == "v3"


@pytest.mark.slow
def test_nodes_that_are_added_get_their_replicas() -> None:
    def moving(config: Any) -> Any:
        placement = msgspec.structs.replace(config.placement, moves_max=8)
        return msgspec.structs.replace(config, placement=placement)

    script = Script(seed=8, shards=2, edit=moving)
    script.start()
    script.fill(N1, 20)
    script.run(1.0)
    lose(script, N2, N3)
    script.run(2.0)
    recover(script)
    assert {script.join(name) for name in (N4, N5)} == {201}

    def is_spread() -> bool:
        shards = (ShardId(0), ShardId(1), META_SHARD)
        led = [script.cluster.leader_of(shard) for shard in shards]
        return all(
            process is not None and len(process.node.host.replicas[shard].core.configuration.voters) == 3
            for shard, process in zip(shards, led, strict=True)
        )

    script.run_until(is_spread, 60.0, "each shard has three voters")
    script.run(2.0)
    assert script.values(N5, ["k1", "k19"]) == {"k1": "v1", "k19": "v19"}
    assert script.process(N5).node.cluster_map.nodes[N2].state == REMOVED
    script.check()


@pytest.mark.parametrize("seed", few_slow(range(6), 3))
def test_shards_that_have_kept_their_majority_go_on_meanwhile(seed: int) -> None:
    """Two of five nodes are lost. Transactions span shards with and without a surviving majority."""
    script = Script(seed=seed, nodes=5, shards=8, replication=3)
    script.start()
    shard_of = script.process(N1).node.router.shard_of
    accounts = [
        next(f"account-{n}" for n in range(999) if shard_of(b"account-%d" % n) == each) for each in range(8)
    ]
    for account in accounts:
        assert script.put(N1, account, str(OPENING)).status == 201
    living = (N1, N4, N5)
    for step in range(400):
        source, target = script.world.rng.sample(accounts, 2)
        body = msgspec.json.encode({"then": [incr(source, -1), incr(target, 1)]})
        script.world.after(0.005 * step, script.send, living[step % 3], "POST", "/v1/txn", body, JSON)
    script.run(1.0)
    lose(script, N2, N3)
    script.run(3.0)
    plan = done(script, "plan", dead=DEAD)
    lost = {row["shard"] for row in plan["shards"]} - {META_SHARD}
    assert 0 < len(lost) < 8
    serving = next(account for number, account in enumerate(accounts) if number not in lost)
    done(script, "take", N4, dead=DEAD)
    reset_invariants(script)
    assert script.get(N4, serving).status == 200
    torn = done(script, "settle", N5)["torn"]
    done(script, "open")
    script.run(10.0)
    total = sum(int(script.value(N1, account) or 0) for account in accounts)
    assert abs(total - 8 * OPENING) <= len(torn)
    open_ones = [
        replica.machine.intents.pending for node in living for replica in script.process(node).replicas()
    ]
    assert not any(open_ones)
    script.check()


@pytest.mark.slow
def test_older_copies_are_put_aside_and_made_anew() -> None:
    script = Script(seed=14, nodes=5, replication=5)
    script.start()
    script.fill(N1, 10)
    script.run(1.0)
    script.part(N4)
    written = script.fill(N1, 10, prefix="late")
    lose(script, N2, N3, N5)
    script.mend()
    script.run(3.0)
    dead = [N2, N3, N5]
    for row in done(script, "plan", N4, dead=dead)["shards"]:
        assert (row["node"], row["aside"]) == (N1, [N4])
    done(script, "take", N4, dead=dead)
    reset_invariants(script)
    done(script, "settle", N4)
    done(script, "open", N4)
    files = script.cluster.machines[N4].files
    assert files.list("/data/aside") == ["0-1", f"{META_SHARD}-1"]
    script.run_until(
        lambda: len(script.replica(N1).core.configuration.voters) == 2, 30.0, "n4 has a replica again"
    )
    assert script.values(N4, written) == written
    script.check()


@pytest.mark.slow
@pytest.mark.parametrize("step", range(0, 150, 7))
def test_a_crash_at_any_step_leaves_a_recovery_that_goes_on(step: int) -> None:
    bank = Bank(step)
    script = bank.script
    transfer_on_and_on(bank, 0.5)
    script.run(0.4)
    lose(script, N2, N3)
    script.run(2.0)
    script.crash_at_step(N1, step)
    body = msgspec.json.encode({"step": "take", "dead": DEAD, "revision": REVISION})
    script.send(N1, "POST", "/v1/cluster/recover", body, JSON | {"KV-Timeout": "20s"})
    script.run_through_crashes(3.0)
    script.cluster.machines[N1].files.on_step = None
    if N1 not in script.cluster.processes:
        script.restart(N1)
    script.run(1.0)
    check_sum(bank, recover(script))
    bank.settle()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("dead", "is_notified"),
    [
        (["n3"], "n2 does not answer"),
        (["n1", "n2", "n3"], "it is not dead"),
        (["n2", "n3", "n9"], "there is no node n9"),
        ([], "n2, n3 does not answer"),
    ],
)
def test_what_can_not_be_is_refused(dead: list[str], is_notified: str) -> None:
    script = Script(seed=10)
    script.start()
    script.run(1.0)
    lose(script, N2, N3)
    for step in ("plan", "take"):
        response = ask(script, step, dead=dead)
        assert response is not None
        assert response.status in (400, 409)
        assert is_notified in response.body.decode()


@pytest.mark.slow
def test_a_majority_of_quarantined_replicas_is_recovered_with_no_node_dead() -> None:
    script = Script()
    script.cluster.maintenance = MaintenanceSettings(flush_after_s=0.5)
    script.start()
    written = script.fill(N1, 5)
    script.run(2.0)
    lose(script, N2, N3)
    for name in (N2, N3):
        script.cluster.machines[name].files.remove_tree("/data/wal")
        script.cluster.declare_lost(name)
    script.restart(N2, N3)
    script.run(3.0)
    recover(script, N2, dead=[])
    assert script.values(N3, written) == written
    nodes = [script.process(name).node for name in (N2, N3)]
    script.run_until(
        lambda: all(" 0-" in each.replicas.aside.describe() for each in nodes), 15.0, "both are put aside"
    )
    script.run_until(lambda: len(script.replica(N1).core.configuration.voters) == 3, 30.0, "three voters")
    assert not script.exits


def test_a_node_that_answers_is_not_dead() -> None:
    script = Script(seed=12)
    script.start()
    response = ask(script, "take", dead=["n2"])
    assert response is not None
    assert (response.status, b"n2 answers" in response.body) == (409, True)
    script.kill(N2)
    assert done(script, "take", dead=["n2"])["shards"] == []
    script.check()


@pytest.mark.slow
def test_a_shard_without_a_copy_is_a_refusal_that_is_not_retried() -> None:
    script = Script(nodes=5, shards=8)
    script.start()
    nodes = next(each for each in script.process(N1).node.router.desired_nodes.values() if N1 not in each)
    lose(script, *nodes)
    script.run(4.0)
    response = ask(script, "take", dead=list(nodes))
    assert response is not None
    problem = msgspec.json.decode(response.body)
    assert "no copy is left" in problem["detail"]
    assert (response.status, problem["retryable"]) == (409, False)
