"""The change stream: each cut is a whole state of the cluster, whatever happens meanwhile."""

from contextlib import ExitStack
from random import Random
from typing import Any
from unittest.mock import patch

import msgspec
import pytest

from kvstore.backup_format import reader as reading
from kvstore.backup_format.changes import Keys, Leases, StreamLost
from kvstore.base.config.settings import History
from kvstore.base.runtime.promises import Promise
from kvstore.store import journal
from kvstore.store.format import keys
from kvstore.store.queues.layout import SUMMARIES, Layout, Summary, decoded, name_in
from kvstore.store.stream import queries, rows
from kvstore.types import NodeId
from tests.sim.clients.stream_clients import PACKED, ChangeReader, Copy, full_backup
from tests.sim.stages.bank import JSON, OPENING, Bank, get, incr, put
from tests.sim.stages.change_stream import assert_like_a_backup, followed, grant, started
from tests.sim.stages.held_reads import held_reads
from tests.sim.stages.recovering import lose, recover
from tests.sim.stages.script import N1, N2, N3, Script
from tests.sim.stages.standby import Standby
from tests.sim.stages.standby import cut as cut_of_source

NODES = (N1, N2, N3)


def with_short_history(**options: Any) -> Script:
    short = History(revisions=5, minutes=0.01)
    return started(edit=lambda config: msgspec.structs.replace(config, history=short), **options)


class Transfers:
    """Transfers between accounts of all shards. Each also writes a receipt of its own, in a third shard."""

    def __init__(self, script: Script, seed: int, clients: int) -> None:
        self.script, self.rng = script, Random(seed)
        self.accounts = [f"account-{number}" for number in range(24)]
        self.began: list[float] = []
        self.acknowledged: dict[int, float] = {}
        self.is_running = True
        self._hurry_until = 0.0
        for client in range(clients):
            script.world.after(client / 1000, self._transfer)

    def hurry(self, seconds: float) -> None:
        self._hurry_until = self.script.world.now + seconds

    def _transfer(self) -> None:
        if not self.is_running:
            return
        if self.script.world.now > self._hurry_until and self.rng.random() < 0.95:
            self.script.world.after(self.rng.uniform(0, 0.15), self._transfer)
            return
        world, number, waiting = self.script.world, len(self.began), [True]
        self.began.append(world.now)
        source, target = self.rng.sample(self.accounts, 2)
        ops = [incr(source, -1), incr(target, 1), put(f"receipt-{number}", f"{source} {target}")]

        def done(response: Any) -> None:
            if response is not None and response.status == 200:
                self.acknowledged[number] = world.now
            if waiting and waiting.pop():
                world.after(self.rng.uniform(0, 0.15), self._transfer)

        body = msgspec.json.encode({"then": ops})
        self.script.cluster.request(self.rng.choice(NODES), "POST", "/v1/txn", JSON, body, done)
        world.after(3.0, done, None)

    def check(self, reader: ChangeReader) -> None:
        for cut, copy in reader.cuts:
            balances = dict.fromkeys(self.accounts, 0)
            receipts = {int(key[8:]): row[1] for key, row in copy.rows.items() if key.startswith(b"receipt-")}
            for receipt in receipts.values():
                source, target = receipt.decode().split()
                balances[source] -= 1
                balances[target] += 1
            found = {name: int(copy.rows.get(name.encode(), [0, 0])[1]) for name in self.accounts}
            assert found == balances, "a cut is torn"
            before = {number for number, at in self.acknowledged.items() if at * 1000 < cut.begun_ms}
            assert before <= receipts.keys(), "a cut lacks an acknowledged write"
            assert all(self.began[number] * 1000 <= cut.time_ms for number in receipts), "a cut is too new"


def delay_reads(script: Script, rng: Random) -> None:
    """Makes the shards of one round answer at times that are several transactions apart."""
    for process in script.cluster.processes.values():
        router = process.node.router
        if "read" in vars(router):
            continue

        def late(shard: Any, query: Any, *rest: Any, read: Any = router.read, at: Any = process) -> Any:
            if query.NAME not in ("commits", "commits_after", "history_written"):
                return read(shard, query, *rest)
            promise: Any = Promise()
            at.node.runtime.call_later(
                rng.uniform(0, 0.04),
                lambda: read(shard, query, *rest).on_done(
                    lambda done: promise.settle(None if done.error else done.result(), done.error)
                ),
            )
            return promise

        router.read = late


def cuts_under_faults(seed: int, cut_count: int = 50) -> ChangeReader:
    script, rng = started(seed=seed, shards=2), Random(seed)
    with patch.object(reading, "CUT_S", 0.0):
        reader = followed(script)
        transfers = Transfers(script, seed, clients=8)
        # Transfers cost processor time, so they are rare while no cut is being taken.
        reader.on_item = lambda item: transfers.hurry(0.2)

        def cuts(share: float) -> None:
            delay_reads(script, rng)
            wanted = len(reader.cuts) + share * cut_count
            script.run_until(lambda: len(reader.cuts) >= wanted, 30.0, "the change reader takes cuts")
            script.run(rng.uniform(0, 0.1))

        cuts(0.3)
        script.kill(victim := rng.choice(NODES))
        cuts(0.15)
        script.restart(victim)
        reader.kill()
        script.run(0.2)
        reader.restart()
        cuts(0.15)
        reader.kill()
        script.set_cluster(rng.choice([each for each in NODES if each != victim]), shards=4)
        script.run_until(
            lambda: script.process(victim).node.cluster_map.splits.copy_below > 0, 30.0, "a copy"
        )
        reader.restart()
        script.wait_for_seal()
        cuts(0.2)
        reader.restart()
        cuts(0.2)
        transfers.is_running = False
        reader.caught_up()
        transfers.check(reader)
    assert len(reader.cuts[-1][0].position.shards) > 2
    script.check()
    return reader


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=pytest.mark.soak if seed else pytest.mark.slow) for seed in range(20)]
)
def test_fifty_cuts_under_transfers_kills_and_a_splitare_whole(seed: int) -> None:
    reader = cuts_under_faults(seed)
    assert any(shard.ahead for cut, _ in reader.cuts for shard in cut.position.shards), "no cut was hard"
    receipts = [row[0] for item in reader.items if isinstance(item, Keys) for row in item.rows]
    assert len(receipts) > 200, "transfers went on"


@pytest.mark.slow
def test_cuts_between_overlapping_transfers_are_whole_and_repeat_nothing() -> None:
    for seed in range(1, 5):
        cut_overlapping_transfers(seed)


def cut_overlapping_transfers(seed: int) -> None:
    """Only in some runs is a receipt among the revisions ahead of a cut."""
    script = started(shards=4)
    with patch.object(reading, "CUT_S", 0.0):
        reader, transfers = followed(script), Transfers(script, seed, clients=16)
        delay_reads(script, Random(seed))
        transfers.hurry(0.6)
        script.run(0.6)
        transfers.is_running = False
        reader.caught_up()
    transfers.check(reader)
    assert any(shard.ahead for cut, _ in reader.cuts for shard in cut.position.shards), "no cut was hard"
    receipts = [
        row[0] for item in reader.items if isinstance(item, Keys) for row in item.rows if b"rec" in row[0]
    ]
    assert len(receipts) == len(set(receipts)), "a change is repeated"


@pytest.mark.slow
def test_a_cut_waits_for_the_rest_of_a_transaction_and_holds_up_no_other() -> None:
    bank = Bank()
    script, (position, copy) = bank.script, full_backup(bank.script)
    bank.lose_decisions(N2)
    bank.transfer(N3)
    bank.wait_until_held(0, 1)
    script.run_until(lambda: not bank.is_held(0), 1.0, "the first shard has committed")
    reader = ChangeReader(script, position, copy).restart()
    script.run(0.05)
    assert bank.ask(N1, [put(bank.key_in(shard, "other-"), "") for shard in (0, 2)]).status == 200
    assert bank.is_held(1)
    script.run_until(lambda: bool(reader.cuts), 5.0, "a cut")
    found = reader.cuts[0][1].rows
    balances = [int(found[account.encode()][1]) for account in bank.accounts]
    assert balances == [OPENING - 1, OPENING + 1, OPENING], "a cut is torn"


@pytest.mark.slow
def test_a_cut_has_what_a_transaction_has_read() -> None:
    """Two transfers follow each other while the second round has read only some shards."""
    bank = Bank()
    transfers = [[incr(bank.accounts[each], 1) for each in pair] for pair in ((1, 2), (0, 1))]
    found = cut_around(bank, transfers, late_shard=0)
    assert found == [(2, []), (2, [3]), (1, [2])], "a cut is torn"


@pytest.mark.slow
def test_a_cut_has_the_reader_of_what_it_shows_overwritten() -> None:
    """The reader writes nothing in shard 0, so it has no revision there."""
    bank = Bank()
    read, written, late = bank.accounts
    reader = [get(read), incr(written, 1)]
    found = cut_around(bank, [reader, [incr(read, 1)]], late_shard=0)
    assert found == [(2, []), (1, [2]), (1, [])], "a cut is not serializable"
    found = cut_around(bank, [reader, [incr(read, 1), incr(late, 1)]], late_shard=2)
    assert found == [(2, [3]), (2, [3]), (2, [])], "a cut is not serializable"


@pytest.mark.slow
def test_a_cut_has_the_items_that_the_summary_of_a_queue_counts() -> None:
    """Two puts into one queue do not wait for each other, and both rewrite its summary."""
    bank = Bank()
    script, (position, copy) = bank.script, full_backup(bank.script)
    jobs = [{"op": "enqueue", "queue": bank.key_in(1, "queue-"), "value": value} for value in "ab"]
    with ExitStack() as holds:
        for name in NODES:
            holds.enter_context(held_reads(script, name, 0, "history_written"))
        reader = ChangeReader(script, position, copy).restart()
        script.run(0.2)
        bank.transfer_around(*jobs)
    script.run_until(lambda: bool(reader.cuts), 5.0, "a cut")
    assert item_counts(reader.cuts[0][1]) == [(2, 2)], "a cut is not serializable"


@pytest.mark.slow
def test_cuts_go_on_beside_a_crowd_of_transactions_that_change_two_queues() -> None:
    bank = Bank()
    script, rng = bank.script, Random(1)
    jobs = [{"op": "enqueue", "queue": bank.key_in(shard, "queue-"), "value": ""} for shard in (0, 1)]

    def send(_response: Any = None) -> None:
        request = rng.choice(NODES), "POST", "/v1/txn", JSON, msgspec.json.encode({"then": jobs}), send
        script.world.after(rng.uniform(0, 0.002), script.cluster.request, *request)

    with patch.object(reading, "CUT_S", 0.0):
        reader = followed(script)
        for _ in range(24):
            send()
        script.run(0.05)
        first = len(reader.cuts)
        script.run_until(lambda: len(reader.cuts) >= first + 8, 1.0, "the change reader takes cuts")
    for _, copy in reader.cuts[first:]:
        assert len({count for both in item_counts(copy) for count in both}) <= 1, "a cut is not serializable"
    assert item_counts(reader.cuts[-1][1])[0][0] > 100


def item_counts(copy: Copy) -> list[tuple[int, int]]:
    """For each queue, the items that its summary counts and those that are there."""
    summaries = {
        Layout(name_in(key)).items: row[1] for key, row in copy.rows.items() if key.startswith(SUMMARIES)
    }
    return [
        (decoded(summary, Summary).fresh_count, sum(key.startswith(items) for key in copy.rows))
        for items, summary in summaries.items()
    ]


def cut_around(bank: Bank, transactions: list[list[Any]], late_shard: int) -> list[tuple[int, list[int]]]:
    """Takes a cut whose second round reads `late_shard` after the transactions, and the others before."""
    script = bank.script
    with held_reads(script, N1, late_shard, "history_written"):
        body = msgspec.json.encode({"cluster_id": script.process(N1).node.boot.identity.cluster_id.hex()})
        cut = script.send(N1, "POST", "/v1/changes", body, JSON)
        script.run(0.1)
        for ops in transactions:
            assert bank.ask(N2, ops).status == 200
    script.run_until(lambda: cut.is_done, 1.0, "a cut")
    return [
        (each["revision"], each["ahead"]) for each in msgspec.json.decode(cut.response.body)["shards"][:3]
    ]


@pytest.mark.slow
def test_the_stream_carries_all_that_a_backup_has() -> None:
    script = started(nodes=4, shards=2)
    grant(script, "old")
    script.fill(N1, 30, "folder/")
    reader = followed(script)
    grant(script, "short", "2s")
    script.ask(N1, "PUT", "/v1/kv/leased?lease=short", b"v", {"Content-Type": "a/b"})
    script.ask(N1, "PUT", "/v1/kv/brief?ttl=2s", b"v")
    script.ask(N1, "PUT", "/v1/kv/longer?ttl=2s", b"v")
    assert script.ask(N1, "POST", "/v1/locks/held", b'{"ttl": "1m"}', JSON).status == 200
    assert script.ask(N1, "PUT", "/v1/roles/reader", b'{"grants": ["read a/"]}', JSON).status in (200, 201)
    script.ask(N1, "PUT", "/v1/kv/longer?ttl=1m", b"v")
    assert script.ask(N1, "POST", "/v1/queues/print/items", b"job").status in (200, 201)
    copy = assert_like_a_backup(reader)
    assert ({b"leased", b"brief"} <= copy.rows.keys(), len(copy.leases), len(copy.records)) == (True, 2, 1)

    assert script.ask(N1, "DELETE", "/v1/kv?prefix=folder/&confirm=*").status == 200
    assert script.ask(N1, "DELETE", "/v1/leases/old").status == 200
    assert any(key.startswith(b"_kvstore/queues/") for key in copy.rows)
    assert script.ask(N1, "DELETE", "/v1/queues/print").status == 200
    script.run(10.0)
    copy = assert_like_a_backup(reader)
    assert (list(copy.rows), copy.leases) == ([b"longer"], {})
    assert sum(isinstance(item, Leases) and item.is_reset for item in reader.items) == 1
    clock_ms = reader.cuts[-1][0].position.clocks()(b"longer")
    assert 46_000 < copy.rows[b"longer"][4] - clock_ms < 50_000, "an idle shard's clock stands still"


def test_a_standby_refuses_to_be_followed_and_can_retire_a_change_reader() -> None:
    standby = Standby()
    reader = followed(standby)
    reader.caught_up()
    reader.kill()
    standby.claim()
    standby.feed(Leases([], is_reset=True), cut_of_source(1))
    body = msgspec.json.encode({"cluster_id": reader.cuts[0][0].position.cluster_id})
    refused = standby.ask(N1, "POST", "/v1/changes", body, JSON)
    assert (refused.status, b"a standby has no change stream" in refused.body) == (501, True)
    assert standby.ask(N1, "DELETE", "/v1/followers/reader").status == 200


@pytest.mark.slow
def test_small_pages_end_inside_a_transaction_and_go_on_in_the_children() -> None:
    script = started(shards=1)
    reader = followed(script)
    reader.caught_up()
    reader.kill()
    body = msgspec.json.encode({"then": [put(f"key-{number}", "v") for number in range(60)]})
    assert script.ask(N1, "POST", "/v1/txn", body, JSON).status == 200
    send, held = reader._send, []

    def hold_the_second_page(request: reading.Request, done: Any) -> None:
        if b'"ordinal":16' in request.body and not held:
            held.append((request, done))
        else:
            send(request, done)

    with (
        patch.object(rows, "SLICE_WORK", 2 * rows.PUT_WORK),
        patch.object(reader, "_send", hold_the_second_page),
    ):
        reader.restart()
        script.run_until(lambda: bool(held), 2.0, "the first page is read")
        script.put(N1, "key-59", "later")
        script.split(2)
        send(*held[0])
        cut_count = len(reader.cuts)
        script.run_until(lambda: len(reader.cuts) > cut_count, 5.0, "a cut")
    assert [row[1] for row in reader.cuts[cut_count][1].rows.values()] == [b"v"] * 60
    assert sum(len(item.rows) for item in reader.items if isinstance(item, Keys)) == 60
    assert_like_a_backup(reader)


@pytest.mark.slow
def test_leases_are_listed_again_when_their_changes_are_forgotten() -> None:
    script = started(shards=1)
    grant(script, "revoked")
    reader = followed(script)
    reader.caught_up()
    reader.kill()
    with patch.object(journal, "LEASES_MAX", 2), patch.object(queries, "PAGE_LEASES", 2):
        script.ask(N1, "DELETE", "/v1/leases/revoked")
        for number in range(5):
            grant(script, f"lease-{number}")
            script.run(0.3)
        assert len(assert_like_a_backup(reader.restart()).leases) == 5


@pytest.mark.slow
def test_pins_keep_the_history_through_a_split_and_then_expire() -> None:
    script = with_short_history(shards=1)
    reader = followed(script, reads=False)
    script.run(0.1)
    script.fill(N1, 20, "before")
    script.split(2)
    script.fill(N1, 20, "after")
    assert [script.replica(N1, child).machine.compacted for child in (1, 2)] == [0, 0], "history is gone"
    reader.read()
    assert len(assert_like_a_backup(reader).rows) == 40

    with patch("kvstore.service.backup.changes.PIN_MS", 1000):
        reader.restart().caught_up()
    reader.kill()
    script.run(1.5)
    script.fill(N1, 40, "missed")
    with pytest.raises(StreamLost, match="away too long"):
        reader.restart().caught_up()


@pytest.mark.slow
def test_a_full_disk_and_a_retirement_free_pinned_history() -> None:
    script = with_short_history(shards=1)

    def is_pinned() -> bool:
        return script.replica(N1).machine.engine.get(keys.CHANGE_READER_PINS) is not None

    reader = followed(script, reads=False)
    script.run_until(is_pinned, 1.0, "the history is pinned")
    reader.kill()
    assert script.ask(N2, "DELETE", "/v1/followers/reader").status == 200
    script.run_until(lambda: not is_pinned(), 1.0, "the pin is released")

    reader.restart(reads=False)
    script.run_until(is_pinned, 1.0, "the history is pinned")
    script.fill(N1, 20)
    script.cluster.machines[N3].files.capacity_bytes = 0
    script.run_until(lambda: script.replica(N1).machine.compacted > 10, 10.0, "the history is freed")


@pytest.mark.slow
def test_a_change_reader_gets_through_a_reclaim_but_not_through_a_restore() -> None:
    script = started(shards=1)
    reader = followed(script)
    reader.caught_up()
    script.fill(N1, 3)
    script.ask(N1, "DELETE", "/v1/kv?prefix=k&confirm=*")
    assert script.ask(N1, "POST", "/v1/cluster/reclaim").status == 200
    assert_like_a_backup(reader)

    def step(**fields: Any) -> Any:
        headers = PACKED | {"Content-Type": "application/msgpack"}
        answer = script.ask(N1, "POST", "/v1/restore", msgspec.msgpack.encode(fields), headers)
        return msgspec.msgpack.decode(answer.body)

    step(step="end", id=step(step="begin", id=b"backup", revision=1 << 50)["id"])
    with pytest.raises(StreamLost, match="restored"):
        reader.caught_up()


@pytest.mark.slow
def test_a_change_reader_that_has_writes_which_a_recovery_lost_is_told() -> None:
    script = started(shards=1)
    script.lead(N2)
    reader = followed(script)
    script.part(N1)
    script.put(N2, "lost", "v")
    assert b"lost" in reader.caught_up().rows
    lose(script, N2, N3)
    script.mend()
    script.run(2.0)
    recover(script)
    script.fill(N1, 3)
    with pytest.raises(StreamLost, match="recovered"):
        reader.caught_up()


@pytest.mark.slow
def test_an_idle_cluster_writes_nothing_for_a_change_reader_and_all_nodes_see_it_die() -> None:
    script = started(shards=1)

    def written() -> list[int]:
        return [process.node.wal.bytes_written for process in script.cluster.processes.values()]

    def lags_s(*names: NodeId) -> list[float]:
        return [script.process(name).node.control.change_readers.lags_s()["reader"] for name in names]

    with patch.object(reading, "RENEW_S", 1.0):
        reader = followed(script)
        script.run(3.0)
        before, cut_count = written(), len(reader.cuts)
        script.run(5.0)
    assert (written(), len(reader.cuts) - cut_count) == (before, 5), "an idle cluster has written"
    assert max(lags_s(*NODES)) < 2
    reader.kill()
    script.kill(N3)
    script.restart(N3)
    script.run(4.0)
    assert min(lags_s(*NODES)) >= 4
    assert script.ask(N2, "DELETE", "/v1/followers/reader").status == 200
    script.run(0.5)
    assert [script.process(name).node.control.change_readers.lags_s() for name in NODES] == [{}] * 3
