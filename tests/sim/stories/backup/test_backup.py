"""A backup never contains half of a transaction, whatever happens meanwhile.

A backup has each transaction completely or not at all; a store serves no request during a restore, and no
unauthenticated one afterwards if the backup had authentication on.
"""

from typing import Any
from unittest.mock import patch

import msgspec
import pytest

from kvstore.base.config.settings import History
from kvstore.node.features import ACCESS_KEY
from kvstore.node.meta import access
from kvstore.store import commands
from kvstore.store.txn.ops import ASK, DECIDE, PAUSE, Pause
from kvstore.types import NodeId
from kvstore.wire import peer
from tests.sim.clients.access_clients import bearer
from tests.sim.stages.bank import JSON, OPENING, Bank, put
from tests.sim.stages.script import N1, N2, N3, Script
from tests.sim.stages.secured import ANN, secured
from tests.support.shares import few_slow

_decode = msgspec.msgpack.Decoder().decode
ACCEPT = {"Accept": "application/msgpack"}


def ask(bank: Bank, at: NodeId, method: str, target: str) -> Any:
    pending = bank.script.send(at, method, target, b"", ACCEPT | {"KV-Timeout": "20s"})
    bank.script.run_until(lambda: pending.is_done, 25.0, f"{method} {target} is answered")
    assert pending.status == 200, pending.response
    return _decode(pending.response.body)  # type: ignore[union-attr]


def backed_up(bank: Bank, at: NodeId) -> dict[str, int]:
    """The balances in a new backup, read well after its revisions were chosen."""
    shards = ask(bank, at, "POST", "/v1/backup")["shards"]
    bank.script.run(0.2)
    found = {}
    for shard in shards:
        page = ask(bank, N2, "GET", f"/v1/backup/{shard['id']}?revision={shard['revision']}")
        found |= {key.decode(): int(value) for key, value, *_ in page["items"]}
    return found


def transfer_on_and_on(bank: Bank, seconds: float) -> None:
    """Start a transfer every few milliseconds, from every node and between all accounts."""
    pairs = [(0, 1), (1, 2), (2, 0), (1, 0)]
    for step in range(int(seconds / 0.004)):
        at = (N1, N2, N3)[step % 3]
        bank.script.world.after(0.004 * step, bank.transfer, at, *pairs[step % len(pairs)])


@pytest.mark.parametrize("seed", few_slow(range(8), 3))
def test_a_backup_under_transfers_has_each_of_them_whole_or_not_at_all(seed: int) -> None:
    bank = Bank(seed)
    transfer_on_and_on(bank, 1.0)
    bank.script.run(0.1)
    found = [backed_up(bank, at) for at in (N1, N2, N3)]
    assert [sum(each.values()) for each in found] == [3 * OPENING] * 3, "a backup is torn"
    assert found[0] != found[2], "transfers went on"
    bank.settle()


@pytest.mark.slow
def test_a_transfer_between_the_pauses_of_two_shards_is_backed_up_whole_or_not_at_all() -> None:
    bank = Bank()
    script, held = bank.script, []

    def hold_pause(source: NodeId, target: NodeId, message: peer.PeerMessage) -> peer.PeerMessage | None:
        if isinstance(message, peer.ForwardWrite) and message.shard == 1 and PAUSE in _codes(message.command):
            held.append((source, target, message))
            return None
        return message

    def release() -> None:
        script.mend()
        script.network.inject(*held[0])

    script.network.sift = hold_pause
    script.world.after(0.1, bank.transfer, N3)
    script.world.after(0.3, release)
    assert sum(backed_up(bank, N1).values()) == 3 * OPENING, "a backup is torn"
    bank.settle()


@pytest.mark.slow
def test_its_pin_keeps_a_slow_backup_readable_under_the_next_leader() -> None:
    short = History(revisions=5, minutes=0.01)
    script = Script(shards=1, edit=lambda config: msgspec.structs.replace(config, history=short))
    script.start()
    script.lead(N1)
    script.put(N1, "key", "then")
    (shard,) = _decode(script.ask(N1, "POST", "/v1/backup", b"", ACCEPT).body)["shards"]
    script.lead(N2)
    for number in range(60):
        script.put(N2, "key", str(number))
        script.run(0.5)
    page = script.ask(N3, "GET", f"/v1/backup/0?revision={shard['revision']}", b"", ACCEPT)
    assert page.status == 200, "the backup's revision is compacted"
    assert [item[:2] for item in _decode(page.body)["items"]] == [[b"key", b"then"]]


@pytest.mark.slow
def test_a_backup_waits_for_a_transaction_that_only_one_shard_has_applied() -> None:
    bank = Bank()

    def lose_a_decision(source: NodeId, target: NodeId, message: peer.PeerMessage) -> peer.PeerMessage | None:
        is_decision = isinstance(message, peer.ForwardWrite) and _codes(message.command) == [DECIDE]
        return None if is_decision and target == N2 else message

    bank.script.network.sift = lose_a_decision
    bank.transfer(N3)
    bank.wait_until_held(0, 1)
    bank.script.run_until(lambda: not bank.is_held(0), 1.0, "the first shard has carried it out")
    assert bank.is_held(1)
    bank.script.network.sift = None
    found = backed_up(bank, N1)
    assert [found[account] for account in bank.accounts] == [OPENING - 1, OPENING + 1, OPENING]
    bank.settle()


@pytest.mark.slow
def test_a_partial_backup_passes_a_stuck_transaction_and_waits_for_a_half_done_one() -> None:
    bank = Bank()
    script, is_half_done = bank.script, True

    def sift(source: NodeId, target: NodeId, message: peer.PeerMessage) -> peer.PeerMessage | None:
        if isinstance(message, peer.ForwardWrite) and is_half_done and N2 in (source, target):
            return None if {ASK, DECIDE} & set(_codes(message.command)) else message
        return None if isinstance(message, peer.ForwardWrite) and message.shard == 2 else message

    script.network.sift = sift
    stuck = [bank.key_in(shard, "stuck-") for shard in range(3)]
    bank.send(N1, [put(key, "1") for key in stuck])
    bank.transfer(N3)
    bank.wait_until_held(0, 1)
    script.run_until(lambda: not bank.is_held(0), 1.0, "the first shard has carried the transfer out")

    pending = script.send(N1, "POST", "/v1/backup?partial=1", b"", ACCEPT | {"KV-Timeout": "30s"})
    script.run(10.0)
    is_half_done = False
    script.run_until(lambda: pending.is_done, 20.0, "the backup has begun")
    cut = _decode(pending.response.body)  # type: ignore[union-attr]
    assert cut["missing"] == [2]
    assert script.replica(N1).machine.intents.prepared_count == 1
    pages = (
        ask(bank, N1, "GET", f"/v1/backup/{each['id']}?revision={each['revision']}") for each in cut["shards"]
    )
    found = {key.decode(): int(value) for page in pages for key, value, *_ in page["items"]}
    assert found == {bank.accounts[0]: OPENING - 1, bank.accounts[1]: OPENING + 1}
    script.network.sift = None
    bank.settle()


@pytest.mark.slow
def test_a_transaction_waits_for_the_end_of_a_pause_outside_the_log() -> None:
    bank = Bank()
    script, node = bank.script, bank.script.process(N1).node
    pause = commands.encode(None, [Pause(b"of a dead node..", 3_000)])
    for shard in node.router.shards():
        node.router.write(shard, pause, True, node.host.runtime.now() + 1.0)
    script.run(0.1)
    before = script.replica(N1).machine.applied
    hasty, patient = bank.transfer(N2, KV_Timeout="1s"), bank.transfer(N3)
    script.run(2.5)
    assert (hasty.status, patient.is_done) == (409, False)
    assert script.replica(N1).machine.applied - before <= 5, "one refusal for each, and the clock"
    script.run(0.6)
    assert patient.status == 200
    assert bank.balances() == [OPENING - 1, OPENING + 1, OPENING]
    bank.settle()


def _codes(command: bytes) -> list[int]:
    return [op[0] for op in commands.decode(command)[1]]


def restore_step(script: Script, at: NodeId, step: str, **fields: Any) -> Any:
    body = msgspec.msgpack.encode({"step": step, **fields})
    response = script.ask(at, "POST", "/v1/restore", body, ACCEPT | {"Content-Type": "application/msgpack"})
    assert response.status == 200, response
    return _decode(response.body)


def test_users_and_roles_are_restored() -> None:
    def users(script: Script, at: NodeId) -> list[Any]:
        response = script.ask(at, "GET", "/v1/backup/meta", b"", ACCEPT)
        assert response.status == 200, response
        return list(_decode(response.body)["items"])

    source, target = Script(seed=5), Script(seed=6)
    source.start()
    assert users(source, N1) == [], "and nothing of its nodes"
    role = b'{"grants": ["read a/"]}'
    assert source.ask(N1, "PUT", "/v1/roles/reader", role, JSON).status in (200, 201)
    found = users(source, N2)
    assert [key for key, _ in found] == [ACCESS_KEY]
    target.start()
    begun = restore_step(target, N1, "begin", id=b"backup", revision=1 << 50)["id"]
    restore_step(target, N1, "end", id=begun, rows=[*found, [b"node/n1", b"{}"]])
    assert users(target, N3) == found
    assert b"reader" in target.ask(N2, "GET", "/v1/roles").body
    assert target.process(N1).node.cluster_map.nodes[N1].host


def test_a_begin_that_is_repeated_while_the_first_still_runs_joins_its_restore() -> None:
    script = Script(shards=4)
    script.start()
    script.lead(N1, 0, 1)
    script.lead(N2, 2, 3)
    body = msgspec.msgpack.encode({"step": "begin", "id": b"backup", "revision": 1 << 50})
    headers = ACCEPT | {"Content-Type": "application/msgpack"}
    begins = [script.send(at, "POST", "/v1/restore", body, headers) for at in (N1, N2)]
    script.run_until(lambda: all(each.is_done for each in begins), 7.0, "both are answered")
    assert [each.status for each in begins] == [200, 200], [each.response.body for each in begins]
    [begun] = {_decode(each.response.body)["id"] for each in begins}
    restore_step(script, N2, "keys", id=begun, rows=[[b"a", b"1", None, None, None]])
    restore_step(script, N2, "end", id=begun)
    assert script.value(N3, "a") == "1"


def test_a_restored_lease_keeps_its_owner() -> None:
    script = secured()
    begun = restore_step(script, N1, "begin", id=b"backup", revision=1 << 50)["id"]
    rows = [[b"anns", 60_000, b"ann"], [b"eves", 60_000, b"eve"], [b"free", 60_000]]
    restore_step(script, N2, "leases", id=begun, rows=rows)
    restore_step(script, N3, "end", id=begun)
    listed = _decode(script.ask(N1, "GET", "/v1/leases", b"", ACCEPT).body)["leases"]
    assert [each.get("owner") for each in listed] == ["ann", "eve", None]
    revoked = [script.ask(N2, "DELETE", f"/v1/leases/{each['lease']}", b"", bearer(ANN)) for each in listed]
    assert [each.status for each in revoked] == [200, 403, 200]


@pytest.mark.slow
def test_a_store_that_is_being_restored_serves_no_requests_across_restarts() -> None:
    script = Script(seed=3, shards=4)
    script.start()
    rows = [[b"key%d" % number, b"1", None, b"w7" if number % 3 == 0 else None, None] for number in range(60)]

    def fill(at: NodeId, count: int) -> bytes:
        restore_id: bytes = restore_step(script, at, "begin", id=b"backup", revision=1 << 50)["id"]
        restore_step(script, at, "leases", id=restore_id, rows=[[b"w7", 1_000]])
        restore_step(script, at, "keys", id=restore_id, rows=rows[:count])
        return restore_id

    def served() -> set[int]:
        return {script.get(at, key).status for at in (N1, N2, N3) for key in ("key0", "key1", "key59")}

    begun = fill(N1, 30)
    assert served() == {503}
    script.cut_power(N1, N2, N3)
    script.restart(N1, N2, N3)
    script.run_until(script.cluster.has_all_leaders, 15.0, "leaders")
    assert served() == {503}
    script.run(5.0)
    assert fill(N2, 60) == begun, "it goes on"
    restore_step(script, N2, "leases", id=begun, rows=[[b"w7", 1_000]])
    restore_step(script, N3, "end", id=begun)
    script.run(0.5)
    assert served() == {200}, "the lease has its whole time from here on"
    script.run(3.0)
    assert {script.get(N1, key).status for key in ("key0", "key3")} == {404}, "the lease was not kept alive"
    script.check()


@pytest.mark.slow
def test_the_retry_of_a_write_that_is_in_the_backup_is_not_applied_again() -> None:
    old_ms = 90 * 86_400_000
    script = Script(seed=4, shards=4)
    script.start()
    begun = restore_step(script, N1, "begin", id=b"backup", revision=1 << 50, clock_ms=old_ms)["id"]
    leased = [[b"key%d" % number, b"1", None, b"w7", None] for number in range(8)]
    restore_step(script, N2, "leases", id=begun, rows=[[b"w7", 3_000]])
    restore_step(script, N3, "keys", id=begun, rows=[[b"n", b"1", None, None, 3_000], *leased])
    restore_step(script, N1, "end", id=begun)

    retry = {"KV-Session": "ab" * 16, "KV-Sequence": "7", "KV-Since": str(old_ms)}
    refused = script.ask(N2, "POST", "/v1/kv/n?op=incr", b"", retry)
    assert (refused.status, msgspec.json.decode(refused.body)["code"]) == (504, "outcome-unknown")
    # The restore has moved the shard clocks ahead. Transactions and TTLs must still work.
    puts = msgspec.json.encode({"then": [{"op": "put", "key": key, "value": ""} for key in "abcdef"]})
    assert script.ask(N2, "POST", "/v1/txn", puts, JSON).status == 200
    script.run(2.0)
    assert {script.get(N1, key).body for key in ("n", "key0", "key7")} == {b"1"}
    script.run(3.0)
    assert {script.get(N1, key).status for key in ("n", "key0", "key7")} == {404}


def strangers_get(seed: int) -> set[int]:
    """The statuses that requests without a token get from all nodes while a secured store is opened."""
    records = _decode(secured().ask(N1, "GET", "/v1/backup/meta", b"", ACCEPT).body)["items"]
    script = Script(seed=seed, nodes=5)
    script.start()
    assert script.ask(N1, "PUT", "/v1/roles/monitoring", b'{"grants": ["metrics"]}', JSON).status == 200
    begun = restore_step(script, N1, "begin", id=b"backup", revision=1 << 50)["id"]
    restore_step(script, N1, "keys", id=begun, rows=[[b"a", b"secret", None, None, None]])
    body = msgspec.msgpack.encode({"step": "end", "id": begun, "rows": records})
    end = script.send(N1, "POST", "/v1/restore", body, {"Content-Type": "application/msgpack"})
    asked = []
    while not end.is_done or len(asked) < 200:
        asked += [script.send(at, "GET", "/v1/kv/a", b"", {}) for at in script.cluster.processes]
        script.run(0.005)
    script.run(1.0)
    assert end.status == 200
    assert script.ask(N2, "GET", "/v1/kv/a", b"", bearer(ANN)).body == b"secret"
    return {each.status for each in asked}


@pytest.mark.parametrize("seed", few_slow(range(6), 3))
def test_no_node_serves_restored_data_without_authentication(seed: int) -> None:
    assert strangers_get(seed) == {401, 503}


@pytest.mark.slow
def test_a_store_that_opens_before_all_nodes_know_the_users_is_found_out() -> None:
    with patch.object(access, "IN_FORCE_S", 0.0):
        assert any(200 in strangers_get(seed) for seed in range(6))
