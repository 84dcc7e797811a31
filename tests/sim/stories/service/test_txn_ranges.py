"""Counts and numbers in transactions over several shards."""

import math
from functools import partial
from typing import Any

import msgspec
import pytest

from kvstore import levels
from kvstore.errors import NotApplied
from kvstore.store import commands
from kvstore.store.machine import Machine
from kvstore.store.txn.ops import COUNT, Prepare
from tests.sim.stages.answers import IDENTITY, answer_around, answer_of
from tests.sim.stages.bank import Bank, get, incr, put
from tests.sim.stages.rivals import rivals_in, started
from tests.sim.stages.script import N1, N2, N3


def count(**test: int) -> dict[str, Any]:
    return {"prefix": "seat/", "count": test}


def delete(key: str) -> dict[str, Any]:
    return {"op": "delete", "key": key}


def holds(bank: Bank, *compares: dict[str, Any]) -> bool:
    """Both outside the log and in it."""
    [answer] = {
        answer_of(bank, bank.send(N1, then, [*compares]))["succeeded"] for then in ([], [incr("n", 1)])
    }
    return answer


def seats(bank: Bank, *shards: int) -> list[str]:
    return [bank.key_in(shard, "seat/") for shard in shards]


def test_the_counts_of_all_shards_add_up() -> None:
    bank = Bank()
    answer_of(bank, bank.send(N1, [put(seat, "") for seat in (*seats(bank, 0, 1, 3), "seat", "seat0")]))
    assert holds(
        bank, count(eq=3, ne=2, lt=4, le=3, gt=2, ge=3), {"start": "seat", "end": "seat0", "count": {"eq": 4}}
    )
    for test in ({"eq": 0}, {"eq": 1}, {"ne": 3}, {"lt": 3}, {"le": 1}, {"gt": 3}, {"ge": 4}):
        assert not holds(bank, count(**test))
    assert answer_of(bank, bank.send(N2, [incr("n", 1)], [count(ge=0), count(eq=2) | {"prefix": "se"}]))[
        "failed"
    ] == [1]
    bank.settle(3.0)


@pytest.mark.parametrize("then", [[], [incr("n", 1)]])
def test_failed_tells_a_range_from_a_key_or_range_of_the_same_name(then: list[dict[str, Any]]) -> None:
    bank = Bank()
    answer_of(bank, bank.send(N1, [put("seat/", ""), put("seat/b", "")]))
    for compares in (
        [count(eq=2), {"key": "seat/", "version": {"eq": 7}}],
        [{"key": "seat/", "version": {"eq": 1}}, count(eq=7)],
        [count(eq=2), count(eq=2) | {"end": "seat/a"}],
    ):
        assert answer_of(bank, bank.send(N1, then, compares))["failed"] == [1], compares


def test_a_key_that_moves_between_the_queries_of_a_round_is_counted_once() -> None:
    bank = Bank()
    here, there = seats(bank, 0, 1)
    bank.script.put(N1, there, "")
    answer = answer_around(bank, [], [count(eq=1)], lambda: bank.ask(N3, [delete(there), put(here, "")]))
    assert answer["succeeded"], "a count that never was"


@pytest.mark.slow
def test_a_count_waits_for_a_move_that_only_one_shard_has_committed() -> None:
    bank = Bank()
    here, there = seats(bank, 0, 1)
    bank.script.put(N1, here, "")
    bank.lose_decisions(N2)
    bank.send(N3, [delete(here), put(there, "")])
    bank.script.run(0.2)
    pending = bank.send(N1, [], [count(eq=1)])
    bank.script.run(0.1)
    bank.script.mend()
    assert answer_of(bank, pending)["succeeded"], "a count that never was"


@pytest.mark.slow
def test_nothing_enters_or_leaves_a_range_between_vote_and_decision() -> None:
    bank = Bank()
    script, new = bank.script, bank.key_in(1, "seat/new")
    kept, expiring, leased = (bank.key_in(1, f"seat/{name}") for name in ("kept", "expiring", "leased"))
    lease = msgspec.json.decode(script.ask(N1, "POST", "/v1/leases", b'{"ttl":"60s"}').body)["lease"]
    steps = [put(kept, ""), put(expiring, "") | {"ttl": "100ms"}, put(leased, "") | {"lease": lease}]
    answer_of(bank, bank.send(N2, steps))
    bank.lose_decisions(N2)
    counting = bank.send(N3, [incr(bank.accounts[1], 1)], [count(eq=3)])
    bank.wait_until_held(1)
    machine = script.process(N2).node.host.replicas[1].machine
    revision = machine.revision
    others = [
        script.send(N1, "PUT", f"/v1/kv/{new}", b""),
        script.send(N1, "DELETE", f"/v1/kv/{kept}"),
        script.send(N1, "DELETE", "/v1/kv?prefix=seat/k&confirm=*"),
        script.send(N1, "DELETE", f"/v1/leases/{lease}"),
    ]
    script.run(0.2)
    assert (bank.is_held(1), machine.revision) == (True, revision)
    assert script.get(N1, kept).status == 200, "a reader waits for a count"
    script.mend()
    assert answer_of(bank, counting)["succeeded"]
    script.run_until(lambda: all(each.is_done for each in others), 5.0, "the others go on")
    script.run(1.0)
    assert [script.get(N1, key).status for key in (new, kept, expiring, leased)] == [200, 404, 404, 404]
    bank.settle()


@pytest.mark.slow
def test_a_ttl_ends_in_a_range_that_is_never_without_a_lock() -> None:
    expire_beside_counts(by_lease=False)


@pytest.mark.slow
def test_a_lease_ends_in_a_range_that_is_never_without_a_lock() -> None:
    expire_beside_counts(by_lease=True)


def expire_beside_counts(*, by_lease: bool) -> None:
    bank = Bank()
    script, seat = bank.script, bank.key_in(1, "seat/")
    lease = msgspec.json.decode(script.ask(N1, "POST", "/v1/leases", b'{"ttl":"60s"}').body)["lease"]
    answer_of(bank, bank.send(N2, [put(seat, "") | ({"lease": lease} if by_lease else {"ttl": "100ms"})]))
    machine, counting = script.process(N2).node.host.replicas[1].machine, {}
    for step in range(3000):
        for caller in range(min(16, step)):
            if caller not in counting or counting[caller].is_done:
                counting[caller] = bank.send(
                    (N1, N2, N3)[caller % 3], [incr(f"own{caller}", 1)], [count(lt=9)]
                )
        if step == 50 and by_lease:
            script.send(N1, "DELETE", f"/v1/leases/{lease}")
        script.run(0.001)
        if not machine.head(b"h" + seat.encode()):
            return
    pytest.fail("the key never expires")


@pytest.mark.slow
def test_a_stuck_range_does_not_stop_other_keys_from_expiring() -> None:
    bank = Bank()
    script, other = bank.script, bank.key_in(1, "other")
    keys = {bank.key_in(1, "seat/"): "100ms", other: "500ms"}
    answer_of(bank, bank.send(N2, [put(key, "") | {"ttl": ttl} for key, ttl in keys.items()]))
    machine = lock_seats(bank)
    script.run(1.5)
    assert machine.intents.spans
    assert [bool(machine.head(b"h" + key.encode())) for key in keys] == [True, False]


@pytest.mark.slow
def test_a_stuck_range_does_not_stop_other_leases_from_ending() -> None:
    bank = Bank()
    script, leases = bank.script, {}
    for key in (bank.key_in(1, "seat/"), bank.key_in(1, "other")):
        leases[key] = msgspec.json.decode(script.ask(N1, "POST", "/v1/leases", b'{"ttl":"9s"}').body)["lease"]
        answer_of(bank, bank.send(N2, [put(key, "") | {"lease": leases[key]}]))
    machine = lock_seats(bank)
    for lease in leases.values():
        script.run(0.1)
        revoke = script.send(N1, "DELETE", f"/v1/leases/{lease}")
    script.run(0.7)
    assert machine.intents.spans
    assert [bool(machine.head(b"h" + key.encode())) for key in leases] == [True, False]
    assert revoke.status == 200


def lock_seats(bank: Bank) -> Machine:
    """Prepares a count in shard 1 whose other shard never answers."""
    node = bank.script.process(N2).node
    machine = node.host.replicas[1].machine
    far_ms = machine.clock_ms + 50_000
    counted = [b"seat/", COUNT, 0, [0, [[b"seat/", b"seat0"]], 1]]
    stuck = Prepare(b"t", far_ms, [(1, far_ms), (99, far_ms)], [counted], [], [], None, False)
    node.router.write(1, commands.encode(None, [stuck]), True, math.inf)
    return machine


@pytest.mark.slow
def test_the_retry_of_a_booking_gets_its_first_answer_after_a_split() -> None:
    bank = Bank()
    book = partial(bank.send, N3, [put(seats(bank, 1)[0], "")], [count(lt=1)], **IDENTITY)
    first = answer_of(bank, book())
    bank.script.split(8)
    again = answer_of(bank, book())
    assert (first["succeeded"], again["succeeded"], again["results"]) == (True, True, first["results"])
    assert holds(bank, count(eq=1))


@pytest.mark.slow
def test_a_commit_that_has_lost_its_count_in_line_fails_for_its_retry_too() -> None:
    bank = Bank()
    first, second = seats(bank, 0, 1)
    ahead = bank.send(N3, [put(first, "")], [count(lt=1)])
    book = partial(bank.send, N3, [put(second, "")], [count(lt=1)], **IDENTITY)
    assert (answer_of(bank, book())["succeeded"], answer_of(bank, ahead)["succeeded"]) == (False, True)
    answer_of(bank, bank.send(N1, [delete(first)]))
    assert not answer_of(bank, book())["succeeded"], "a commit is applied after it was reported as lost"


@pytest.mark.parametrize("shard", [0, 1], ids=["one shard", "two shards"])
@pytest.mark.parametrize("then", [[], [incr("{x}n", 1)]], ids=["reads", "writes"])
def test_a_value_that_is_no_number_fails_unless_another_compare_is_false(shard: int, then: Any) -> None:
    bank = Bank()
    home = bank.script.cluster.shard_of("{x}")
    other = bank.key_in((home + shard) % 4, "other")
    bank.script.put(N1, "{x}text", "five")
    for order in (1, -1):
        undefined = {"key": "{x}text", "number": {"ge": 5}}
        refused = bank.ask(N1, then, [undefined, {"key": other, "number": {"eq": 0}}][::order])
        problem = msgspec.json.decode(refused.body)
        assert (refused.status, problem["code"], problem["key"]) == (409, "not-a-number", "{x}text")
        false = [undefined, {"key": other, "number": {"lt": 0}}][::order]
        assert not answer_of(bank, bank.send(N1, then, false))["succeeded"]
    assert bank.script.get(N1, "{x}n").status == 404


def test_below_level_10_counts_and_numbers_are_refused() -> None:
    bank = Bank(level=levels.TXN_COMPARES - 1)
    for compare in (count(eq=0), {"key": "n", "number": {"eq": 0}}):
        for then in ([get("n")], [incr("n", 1)]):
            assert bank.ask(N1, then, [compare]).status == 501


@pytest.mark.slow
@pytest.mark.parametrize("hall", ["seat/", "seat/{a}/"])
def test_rivals_for_a_range_take_turns(hall: str) -> None:
    room, runs = 40, []

    def book(name: str, txn: Any) -> bool:
        runs.append(name)
        if has_room := txn.count(prefix=hall) < room:
            txn.put(f"{hall}{name}-{len(runs)}", "")
        return has_room

    def fill(driver: Any, name: str) -> int:
        return sum(1 for _ in iter(partial(driver.transact, partial(book, name)), False))

    with rivals_in(started()) as rivals:
        drivers = [rivals.client() for _ in range(10)]
        working = [each.start(partial(fill, each, str(number))) for number, each in enumerate(drivers)]
        booked = [rivals.result(each) for each in working]
    assert not any(isinstance(each, NotApplied) for each in booked)
    assert sum(booked) == room
    assert min(booked) >= 2
    assert len(runs) < 2.5 * room
