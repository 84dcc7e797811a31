"""Transactions and leases whose shards split while they run. `tests/sim/planted/bugs/split_txns.py` has the
bugs."""

from collections.abc import Callable

import msgspec
import pytest

from kvstore.store import commands
from kvstore.store.txn.ops import PREPARE
from kvstore.types import NodeId
from kvstore.wire import peer
from tests.sim.stages.bank import JSON, incr
from tests.sim.stages.script import N1, N2, N3, Pending, Script


def _transfer_without_a_vote(silent_s: float, **headers: str) -> tuple[Pending, list[str | None]]:
    """n3 coordinates a transfer between the shards 0 and 1. Both vote yes, but for `silent_s` n3 hears no
    vote of shard 0, nor that this shard has split. The leaders commit the transfer meanwhile."""
    script = Script(shards=2)
    script.start()
    script.lead(N1, 0, 1)
    accounts = [script.cluster.key_in(shard) for shard in (3, 4)]
    for account in accounts:
        script.put(N3, account, "100")
    prepares: set[int] = set()

    def lose_votes(source: NodeId, target: NodeId, message: peer.PeerMessage) -> peer.PeerMessage | None:
        is_for_shard = isinstance(message, peer.ForwardWrite) and message.shard == 0
        if is_for_shard and commands.decode(message.command)[1][0][0] == PREPARE:
            prepares.add(message.id)
        return None if isinstance(message, peer.ForwardReply) and message.id in prepares else message

    script.network.sift = lose_votes
    body = msgspec.json.encode({"then": [incr(accounts[0], -1), incr(accounts[1], 1)]})
    transfer = script.send(N3, "POST", "/v1/txn", body, JSON | {"KV-Timeout": "60s"} | headers)
    script.run(silent_s)
    script.split(4)
    script.run_until(lambda: transfer.is_done, 60.0, "the transfer is answered")
    script.check()
    return transfer, [script.value(N1, account) for account in accounts]


def test_a_vote_that_was_lost_before_the_seal_is_asked_of_the_low_child() -> None:
    transfer, balances = _transfer_without_a_vote(0.5)
    assert balances == ["99", "101"]
    assert transfer.response is not None
    assert [each["value"] for each in msgspec.json.decode(transfer.response.body)["results"]] == [99, 101]


@pytest.mark.slow
def test_a_low_child_that_has_forgotten_the_commit_proves_no_abort() -> None:
    transfer, balances = _transfer_without_a_vote(25.0)
    assert (transfer.status, balances) == (504, ["99", "101"])


@pytest.mark.slow
def test_the_session_then_has_the_result() -> None:
    transfer, balances = _transfer_without_a_vote(25.0, **{"KV-Session": "c" * 32, "KV-Sequence": "1"})
    assert (transfer.status, balances) == (200, ["99", "101"])


def _with_a_lease(ttl: str) -> Script:
    script = Script()
    script.start()
    body = msgspec.json.encode({"id": "w", "ttl": ttl})
    assert script.ask(N1, "POST", "/v1/leases", body, JSON).status == 201
    return script


def _key_count(script: Script) -> int:
    count: int = msgspec.json.decode(script.ask(N1, "GET", "/v1/kv?count_only=1").body)["count"]
    return count


def _until_split(script: Script, every_s: float, send: Callable[[NodeId, int], Pending]) -> list[Pending]:
    """Split the only shard, and send a request from each node in turn until the children have leaders."""
    sent: list[Pending] = []

    def again() -> None:
        if not (script.leader(1) and script.leader(2)):
            sent.append(send((N1, N2, N3)[len(sent) % 3], len(sent)))
            script.world.after(every_s, again)

    script.set_cluster(shards=2)
    mines = [script.process(name).node.replication.status.mine for name in (N1, N2, N3)]
    script.run_until(lambda: all(mine().ready_to_seal for mine in mines), 10.0, "the copies are ready")
    again()
    script.wait_for_splits(2)
    script.run_until(lambda: all(each.is_done for each in sent), 7.0, "all are answered")
    return sent


@pytest.mark.slow
def test_puts_that_meet_the_seal_find_their_lease_in_either_child() -> None:
    script = _with_a_lease("60s")
    # The seal takes a few milliseconds. So many puts meet it that some belong to either child.
    puts = _until_split(
        script, 0.0003, lambda at, number: script.send(at, "PUT", f"/v1/kv/k{number}?lease=w")
    )
    assert {each.status for each in puts} == {201}
    assert script.ask(N2, "DELETE", "/v1/leases/w").status == 200
    assert _key_count(script) == 0
    script.check()


@pytest.mark.slow
def test_an_expired_lease_is_done_only_when_both_children_have_deleted_its_keys() -> None:
    """The high child has more keys than one op deletes."""
    script = _with_a_lease("5s")
    low, high = script.cluster.key_in(1), script.cluster.key_in(2)
    keys = [low, *(f"{{{high}}}{number}" for number in range(150))]
    body = msgspec.json.encode(
        {"then": [{"op": "put", "key": key, "value": "", "lease": "w"} for key in keys]}
    )
    assert script.ask(N1, "POST", "/v1/txn", body, JSON).status == 200
    script.split(2)
    assert _key_count(script) == len(keys)
    script.run(7.0)
    assert _key_count(script) == 0
    assert not any(script.replica(N1, child).machine.has_lease_ends for child in (1, 2))
    script.check()
