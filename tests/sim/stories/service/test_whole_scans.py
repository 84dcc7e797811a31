"""A scan shows each transaction wholly or not at all, also if transactions come between its reads."""

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from random import Random
from typing import Any
from unittest.mock import patch
from urllib.parse import quote

import msgspec
import pytest

from kvstore.base.encoding import api
from kvstore.reserved import QUEUES
from kvstore.store import journal
from kvstore.types import NodeId
from tests.sim.stages.bank import JSON, OPENING, Bank, get, incr, put
from tests.sim.stages.held_reads import held_reads
from tests.sim.stages.script import N1, N2, N3, Pending, Script

ACCOUNTS = "prefix=account-"


def page_of(script: Script, pending: Pending) -> Any:
    script.run_until(lambda: pending.is_done, 5.0, "the scan is answered")
    assert pending.status == 200, pending.response
    return msgspec.json.decode(pending.response.body)


def scan(script: Script, query: str, at: NodeId = N1) -> Any:
    return page_of(script, script.send(at, "GET", f"/v1/kv?{query}"))


def scan_around(bank: Bank, query: str, between: Callable[[], object], late_shard: int = 0) -> Any:
    """Scans at n1, which reads `late_shard` after `between` has run, and the other shards before."""
    script = bank.script
    with held_reads(script, N1, late_shard, "scan", "count"):
        pending = script.send(N1, "GET", f"/v1/kv?{query}")
        script.run(0.05)
        between()
    return page_of(script, pending)


def commit(bank: Bank, *ops: Any) -> None:
    assert bank.ask(N2, list(ops)).status == 200


def transfer(bank: Bank) -> Callable[[], None]:
    return lambda: commit(bank, incr(bank.accounts[0], -1), incr(bank.accounts[1], 1))


def balances(bank: Bank, items: list[Any]) -> list[int]:
    values = {item["key"]: int(item["value"]) - OPENING for item in items}
    return [values[account] for account in bank.accounts]


@contextmanager
def counted_reads(script: Script, at: NodeId) -> Iterator[Counter[str]]:
    router, names = script.process(at).node.router, Counter[str]()
    read = router.read

    def counted(shard: Any, query: Any, *rest: Any, **options: Any) -> Any:
        names[query.NAME] += 1
        return read(shard, query, *rest, **options)

    with patch.object(router, "read", counted):
        yield names


class Watch:
    """The sink and the stream of a watch."""

    is_open = True

    def __init__(self, script: Script, at: NodeId, query: str, position: str) -> None:
        self.lines: list[Any] = []
        script.cluster.open(script.process(at), "GET", f"/v1/watch?{query}&from={position}", {}, self)
        script.run(0.2)

    def answer(self, request: Any, response: Any) -> None:
        raise AssertionError(f"the watch is refused: {response}")

    def open_stream(self, request: Any, response: Any) -> Watch:
        return self

    def write(self, piece: bytes) -> bool:
        self.lines += map(msgspec.json.decode, piece.splitlines())
        return True

    def changes(self, first_line: int = 0) -> list[tuple[str, int]]:
        return sorted((each["key"], each["revision"]) for each in self.lines[first_line:] if "key" in each)


# ---- one state -------------------------------------------------------------------------------------


def test_a_scan_does_not_trust_places_from_a_history_that_is_gone() -> None:
    bank = Bank()
    places = bank.script.process(N1).api.service.ranges._places
    places.answered = dict.fromkeys(bank.script.cluster.shard_map.shards, journal.Place(1 << 40, 1 << 40))
    assert sum(balances(bank, scan_around(bank, ACCOUNTS, transfer(bank))["items"])) == 0


@pytest.mark.parametrize("options", ["", "&order=desc", "&consistency=lease"])
def test_all_pages_show_a_transfer_that_came_between_the_first_reads(options: str) -> None:
    bank, query = Bank(), f"{ACCOUNTS}&limit=1{options}"
    pages = [scan_around(bank, query, transfer(bank))]
    transfer(bank)()
    for at in (N2, N3):
        pages.append(scan(bank.script, f"{query}&cursor={pages[-1]['next']}", at))
    assert balances(bank, [item for page in pages for item in page["items"]]) == [-1, 1, 0]
    assert (len({page["pos"] for page in pages}), pages[-1]["next"]) == (1, None)


def test_a_scan_of_single_keys_shows_the_whole_transfer() -> None:
    bank = Bank()
    commit(bank, put(bank.accounts[0] + "-other", "0"))
    query = "&".join(f"key={key}" for key in [*bank.accounts, "absent"]) + "&limit=2"
    first = scan_around(bank, query, transfer(bank))
    items = first["items"] + scan(bank.script, f"{query}&cursor={first['next']}", N2)["items"]
    assert ([item["key"] for item in items], balances(bank, items)) == (sorted(bank.accounts), [-1, 1, 0])


@pytest.mark.parametrize(("source", "target"), [(0, 1), (1, 0)])
def test_a_count_has_a_key_once_that_moves_between_shards(source: int, target: int) -> None:
    bank = Bank()
    move = [{"op": "delete", "key": bank.accounts[source]}, put(bank.key_in(target, "account-new"), "")]
    assert scan_around(bank, f"{ACCOUNTS}&count_only=1", lambda: commit(bank, *move))["count"] == 3


@pytest.mark.slow
def test_a_scan_waits_for_the_rest_of_a_transaction_and_holds_up_no_writer() -> None:
    bank = Bank()
    script = bank.script
    bank.lose_decisions(N2)
    with held_reads(script, N1, 0, "scan"):
        pending = script.send(N1, "GET", f"/v1/kv?{ACCOUNTS}")
        script.run(0.05)
        bank.transfer(N3)
        bank.wait_until_held(0, 1)
        script.run_until(lambda: not bank.is_held(0), 1.0, "the first shard has committed")
    script.run(0.05)
    assert bank.ask(N1, [incr(bank.accounts[each], 0) for each in (0, 2)]).status == 200
    assert bank.is_held(1)
    assert balances(bank, page_of(script, pending)["items"]) == [-1, 1, 0], "the scan is torn"


@pytest.mark.slow
def test_a_count_waits_for_a_transaction_behind_a_hidden_prefix() -> None:
    """The shard of etcd's keys counts up to them first."""
    bank = Bank()
    script = bank.script
    scan(script, "count_only=1")
    with counted_reads(script, N1) as reads:
        before = scan(script, "count_only=1")["count"]
    assert reads["count"] > 4, "no prefix is hidden"
    for shard in range(4):
        script.lead(N2, shard)
        script.lead(N1, other := (shard + 1) % 4)
        bank.lose_decisions(N2)
        bank.send(N3, [put(bank.key_in(each, f"new{shard}-"), "") for each in (shard, other)])
        script.run(0.1)
        assert script.replica(N2, shard).machine.intents.locks
        assert scan(script, "count_only=1")["count"] == before + 2 * (shard + 1), "the count is torn"


@pytest.mark.slow
def test_a_scan_has_the_reader_of_what_a_shown_transaction_overwrites() -> None:
    bank = Bank()
    read, written, late = bank.accounts

    def read_then_overwrite() -> None:
        commit(bank, get(read), incr(written, 1))
        commit(bank, incr(read, 1), incr(late, 1))

    page = scan_around(bank, ACCOUNTS, read_then_overwrite, late_shard=2)
    assert balances(bank, page["items"]) == [1, 1, 1], "the scan is not serializable"


@pytest.mark.slow
def test_a_scan_begins_again_if_a_replica_has_forgotten_a_commit() -> None:
    bank = Bank()

    def transfer_and_forget() -> None:
        transfer(bank)()
        bank.script.run(0.1)
        for name in (N1, N2, N3):  # As a restart or a snapshot does.
            machine = bank.script.replica(name, 0).machine
            machine.journal = journal.Journal(machine.meta)

    page = scan_around(bank, ACCOUNTS, transfer_and_forget)
    assert balances(bank, page["items"]) == [-1, 1, 0], "the scan is torn"


@pytest.mark.slow
def test_a_scan_begins_again_if_the_journal_is_too_short() -> None:
    bank = Bank()
    with patch.object(journal, "COMMITS_MAX", 1):
        page = scan_around(bank, ACCOUNTS, lambda: [transfer(bank)() for _ in range(3)])
    assert balances(bank, page["items"]) == [-3, 3, 0]


@pytest.mark.slow
def test_a_cursor_and_a_position_with_revisions_ahead_outlive_a_split() -> None:
    bank = Bank()
    script, query = bank.script, f"{ACCOUNTS}&limit=1"
    first = scan_around(bank, query, transfer(bank))
    script.split(8)
    rest = scan(script, f"{ACCOUNTS}&cursor={first['next']}", N2)
    assert balances(bank, first["items"] + rest["items"]) == [-1, 1, 0]
    assert Watch(script, N3, ACCOUNTS, first["pos"]).changes() == []


# ---- watches ---------------------------------------------------------------------------------------


def test_a_watch_after_a_scan_tells_each_change_once_wherever_it_resumes() -> None:
    bank = Bank()
    script, other = bank.script, bank.key_in(1, "account-other")

    page = scan_around(bank, ACCOUNTS, lambda: bank.transfer_around(put(other, "1")))
    assert balances(bank, page["items"]) == [-1, 1, 0]
    transfer(bank)()
    for query in (ACCOUNTS, f"key={other}&key={bank.accounts[1]}"):
        watch = Watch(script, N2, query, page["pos"])
        assert [each for each in watch.changes() if each[0] != bank.accounts[0]] == sorted(
            [(other, 2), (bank.accounts[1], 4)]
        )
        for number, line in enumerate(watch.lines):
            assert Watch(script, N3, query, line["pos"]).changes() == watch.changes(number + 1)
    assert Watch(script, N2, f"key={bank.accounts[1]}", page["pos"]).changes() == [(bank.accounts[1], 4)]


def test_a_scan_of_one_key_has_a_position_that_the_released_client_can_decode() -> None:
    bank = Bank()
    page = scan_around(bank, f"start={bank.accounts[1]}&end={bank.accounts[1]}%00", transfer(bank))
    assert api.unseal("pos", page["pos"]) == [2, 1, 1, 0]


@pytest.mark.slow
def test_a_watch_after_a_scan_ends_with_the_newest_summary_of_a_queue() -> None:
    """Two puts into one queue do not wait for each other, and both rewrite its summary."""
    bank = Bank()
    script = bank.script
    queue = bank.key_in(1, "queue-")
    jobs = [{"op": "enqueue", "queue": queue, "value": value} for value in ("between", "ahead")]
    page = scan_around(bank, "", lambda: bank.transfer_around(*jobs))
    assert [item["value"] for item in page["items"] if "/i/" in item["key"]] == ["ahead"]
    revisions = {item["key"]: item["revision"] for item in page["items"]}
    for key, revision in Watch(script, N2, f"prefix={quote(QUEUES)}", page["pos"]).changes():
        assert revision > revisions.get(key, 0)
        revisions[key] = revision
    assert revisions == {item["key"]: item["revision"] for item in scan(script, "")["items"]}


# ---- stale scans, costs and the previous level -----------------------------------------------------


def test_a_stale_scan_goes_on_at_a_replica_that_is_behind_its_cursor() -> None:
    script = Script(shards=2)
    script.start()
    script.lead(N1, 0, 1)
    script.run(0.5)
    script.cut(N1, N3)
    written = script.fill(N1, 8)
    first = scan(script, "limit=4&consistency=stale")
    pending = script.send(N3, "GET", f"/v1/kv?consistency=stale&cursor={first['next']}")
    script.run(0.05)
    script.mend()
    assert [item["key"] for item in first["items"] + page_of(script, pending)["items"]] == sorted(written)


@pytest.mark.parametrize("query", ["prefix=k", "prefix=k&count_only=1"])
@pytest.mark.parametrize("nodes", [3, pytest.param(5, marks=pytest.mark.slow)])
def test_without_transactions_across_shards_a_scan_takes_one_round(query: str, nodes: int) -> None:
    """Of five nodes, each lacks a replica of some shard."""
    script = Script(nodes=nodes, shards=4)
    script.start()

    def assert_one_round_beside_writes() -> None:
        for name in script.cluster.node_ids():
            with counted_reads(script, name) as reads:
                with held_reads(script, name, 0, "scan", "count"):
                    pending = script.send(name, "GET", f"/v1/kv?{query}")
                    script.fill(N2, 8)
                    txn([put("k{a}1", ""), put("k{a}2", "")])
                page_of(script, pending)
            assert reads["scan"] + reads["count"] + reads["range_commits"] == 3, "besides the held read"

    def txn(ops: list[Any]) -> None:
        assert script.ask(N2, "POST", "/v1/txn", msgspec.json.encode({"then": ops}), JSON).status == 200

    assert_one_round_beside_writes()
    txn([put(f"k{number}", "") for number in range(8)])
    for name in script.cluster.node_ids():
        scan(script, query, name)
    assert_one_round_beside_writes()


def test_beside_a_transfer_a_scan_takes_three_rounds_and_reads_again_only_where_it_must() -> None:
    bank = Bank()
    with counted_reads(bank.script, N1) as reads:
        scan_around(bank, ACCOUNTS, transfer(bank))
    assert reads == {"scan": 3 + 1, "range_commits": 4}, "besides the held read"


@pytest.mark.slow
def test_a_crowd_of_transfers_starves_no_scan() -> None:
    bank, rng, commits = Bank(), Random(1), Counter[int]()
    script, accounts = bank.script, [f"busy-{number}" for number in range(24)]

    def send(response: Any = None) -> None:
        commits[response and response.status] += 1
        giver, taker = rng.sample(accounts, 2)
        body = msgspec.json.encode({"then": [incr(giver, -1), incr(taker, 1)]})
        script.world.after(
            0, script.cluster.request, rng.choice((N1, N2, N3)), "POST", "/v1/txn", JSON, body, send
        )

    for _ in range(16):
        send()
    for _ in range(15):
        with counted_reads(script, N1) as reads:
            items = scan(script, "prefix=busy-")["items"]
        assert sum(int(item["value"]) for item in items) == 0
        assert (reads["range_commits"] <= 4, reads["scan"] <= 8) == (True, True), "a round was repeated"
    assert commits[200] > 30
