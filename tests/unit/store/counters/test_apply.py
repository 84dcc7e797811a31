"""Rate limit counters in a tablet: charged atomically and once, bounded in size, and deleted on expiry."""

import random
from typing import Any

import msgspec
import pytest

from kvstore.errors import InvalidArgument
from kvstore.rules.limits import algorithms
from kvstore.rules.limits.limit import Algorithm, Limit
from kvstore.store import commands
from kvstore.store.commands import Op, RequestIdentity
from kvstore.store.counters import ops as counter_commands
from tests.support.packed_queries import ask_packed
from tests.support.tablets import MakeTablet, Tablet

MINUTE = 60_000
ROOM = 1 << 20
LOG3 = Limit(Algorithm.SLIDING_LOG, 3, MINUTE, 0, 1)


def charge(*subjects: str, limit: Limit = LOG3, cost: int = 1, room: int = ROOM, group: bytes = b"p") -> Op:
    named = tuple((group, subject.encode(), limit.packed) for subject in subjects)
    op = counter_commands.Charge(cost, room, named)
    commands.check(commands.encode(None, [op]))
    return op


def allowed(result: list[Any]) -> list[bool]:
    assert result[0] == 0, result
    return result[3::6]  # Each verdict has six fields.


def admitted(tablet: Tablet, op: Op) -> bool:
    return all(allowed(tablet.run(op)[0]))


def states(tablet: Tablet, *subjects: str, group: bytes = b"p") -> list[bytes | None]:
    named = [[group, subject.encode()] for subject in subjects]
    found: list[bytes | None] = ask_packed(tablet.machine, ["counters", named, None])[1]
    return found


def expire(tablet: Tablet) -> int:
    count: int = tablet.run(commands.expire(tablet.term, 1000))[0][2]
    return count


def record_count(tablet: Tablet) -> int:
    """The number of records for counters, their space accounting and their deadlines."""
    return sum(1 for start in (b"a", b"b", b"d") for _ in tablet.machine._engine.scan(start, start + b"\xff"))


def test_admits_the_rate_and_says_what_is_left(tablet: Tablet) -> None:
    results = [tablet.run(charge("ann"))[0] for _ in range(4)]
    assert [allowed(result)[0] for result in results] == [True, True, True, False]
    assert [result[4] for result in results] == [2, 1, 0, 0]
    assert results[3][:2] == [0, tablet.clock_ms]
    assert results[3][5] == MINUTE


def test_all_counters_are_charged_or_none(tablet: Tablet) -> None:
    tablet.run(charge("ann", cost=3))
    before = states(tablet, "ann", "bob")
    assert allowed(tablet.run(charge("bob", "ann"))[0]) == [True, False]
    assert states(tablet, "ann", "bob") == before


def test_a_repeated_command_is_charged_once(tablet: Tablet) -> None:
    identity = RequestIdentity(b"session", 1)
    first = tablet.run_as(identity, charge("ann"))
    again = tablet.run_as(identity, charge("ann"))
    assert again.replayed
    assert again.results == first.results
    assert tablet.run(charge("ann"))[0][4] == 1


def test_what_would_be_refused_is_answered_without_the_log(tablet: Tablet) -> None:
    machine = tablet.machine
    command = commands.encode(None, [charge("ann"), charge("bob")])
    assert machine.refusal(command, tablet.clock_ms) is None
    tablet.run(charge("ann", cost=3))
    assert machine.refusal(command, tablet.clock_ms) is None
    tablet.run(charge("bob", cost=3))
    refusal = machine.refusal(command, tablet.clock_ms + 1)
    assert refusal is not None
    assert [allowed(result) for result in refusal.results] == [[False], [False]]
    assert machine.refusal(command, tablet.clock_ms + MINUTE) is None


def test_a_retry_of_what_was_admitted_is_not_refused(tablet: Tablet) -> None:
    identity = RequestIdentity(b"session", 7)
    tablet.run_as(identity, charge("ann", cost=3))
    command = commands.encode(identity, [charge("ann", cost=3)])
    assert tablet.machine.refusal(command, tablet.clock_ms) is None
    other = commands.encode(RequestIdentity(b"session", 8), [charge("ann", cost=3)])
    assert tablet.machine.refusal(other, tablet.clock_ms) is not None
    assert ask_packed(tablet.machine, ["counters", [], [b"session", 7]]) == [True, []]
    assert ask_packed(tablet.machine, ["counters", [], [b"session", 8]]) == [False, []]


def test_a_verdict_that_other_shards_rest_on_is_logged(tablet: Tablet) -> None:
    tablet.run(charge("ann", cost=3))
    part = msgspec.structs.replace(charge("ann"), is_kept=True)
    assert tablet.machine.refusal(commands.encode(None, [part]), tablet.clock_ms) is not None
    identity = RequestIdentity(b"session", 1)
    assert tablet.machine.refusal(commands.encode(identity, [part]), tablet.clock_ms) is None


def test_gives_back_what_still_counts(tablet: Tablet) -> None:
    charged_ms = tablet.run(charge("ann", cost=2))[0][1]
    named = ((b"p", b"ann", LOG3.packed),)
    tablet.run(counter_commands.GiveBack(2, charged_ms, named))
    assert states(tablet, "ann") == [None]
    assert record_count(tablet) == 0
    tablet.run(counter_commands.GiveBack(2, charged_ms, named))
    assert admitted(tablet, charge("ann", cost=3))


def test_reset_forgets_a_counter_and_its_deadline(tablet: Tablet) -> None:
    tablet.run(charge("ann", cost=3))
    assert tablet.run(counter_commands.Reset(b"p", b"ann"))[0][2] is True
    assert tablet.run(counter_commands.Reset(b"p", b"ann"))[0][2] is False
    assert record_count(tablet) == 0
    assert admitted(tablet, charge("ann", cost=3))


def test_an_older_revision_does_not_come_back(tablet: Tablet) -> None:
    newer = Limit(Algorithm.SLIDING_LOG, 1, MINUTE, 0, 2)
    assert admitted(tablet, charge("ann", limit=newer))
    assert not admitted(tablet, charge("ann"))


def test_a_counter_is_looked_at_once_a_period_and_goes_when_nothing_counts(tablet: Tablet) -> None:
    tablet.run(charge("ann"))
    due_ms = tablet.machine.next_deadline_ms
    assert due_ms == tablet.clock_ms + MINUTE
    tablet.clock_ms += 30_000
    tablet.run(charge("ann"))
    assert tablet.machine.next_deadline_ms == due_ms
    tablet.clock_ms = due_ms
    assert expire(tablet) == 1
    assert states(tablet, "ann") != [None]
    assert tablet.machine.next_deadline_ms == due_ms + MINUTE
    tablet.clock_ms += MINUTE
    assert expire(tablet) == 1
    assert record_count(tablet) == 0
    assert tablet.machine.next_deadline_ms is None


def test_names_that_come_once_leave_nothing(tablet: Tablet) -> None:
    for number in range(500):
        tablet.run(charge(f"made-up-{number}"))
    tablet.clock_ms += MINUTE
    assert expire(tablet) == 500
    assert record_count(tablet) == 0


@pytest.mark.slow
def test_made_up_names_take_only_the_room_there_is_and_lock_nobody_out(tablet: Tablet) -> None:
    room = 20_000
    assert admitted(tablet, charge("ann", cost=2, room=room))
    for number in range(1000):
        assert admitted(tablet, charge(f"made-up-{number}", room=room))
    taken = int.from_bytes(tablet.machine._engine.get(b"bp")[:8], "big")
    assert taken <= room
    assert record_count(tablet) < 250
    assert allowed(tablet.run(charge("ann", cost=2, room=room))[0]) == [False]


def test_a_known_subject_is_charged_also_without_room(tablet: Tablet) -> None:
    assert admitted(tablet, charge("ann", cost=2))
    assert admitted(tablet, charge("bob", cost=3, room=0))
    assert states(tablet, "bob") == [None]
    assert admitted(tablet, charge("ann", room=0))
    assert not admitted(tablet, charge("ann", room=0))


def test_takes_in_advance_no_more_than_the_share(tablet: Tablet) -> None:
    limit = Limit(Algorithm.SLIDING_COUNTER, 1000, MINUTE, 0, 1)
    op = counter_commands.Take(500, 0.1, ROOM, (b"p", b"ann", limit.packed))
    commands.check(commands.encode(None, [op]))
    granted = [tablet.run(op)[0][2] for _ in range(5)]
    assert sum(granted) <= 100
    assert granted[0] > 0
    assert tablet.run(charge("ann", limit=limit))[0][4] == 1000 - sum(granted) - 1


@pytest.mark.slow
def test_replicas_agree_whatever_comes(make_tablet: MakeTablet) -> None:
    rng = random.Random(5)
    tablets = [make_tablet("memory"), make_tablet("rocks")]
    for _ in range(400):
        subjects = sorted({f"user:{rng.randrange(60)}" for _ in range(rng.randint(1, 3))})
        algorithm = rng.choice(list(Algorithm))
        burst = 5 if algorithm in (Algorithm.TOKEN_BUCKET, Algorithm.LEAKY_BUCKET) else 0
        limit = Limit(algorithm, 5, 1000, burst, rng.randint(1, 3))
        ops = [charge(*subjects, limit=limit, cost=rng.randint(1, 3), room=4000)]
        if rng.random() < 0.2:
            ops.append(commands.expire(1, 20))
        if rng.random() < 0.2:
            ops.append(counter_commands.GiveBack(1, tablets[0].clock_ms, ops[0].counters))
        step_ms = rng.choice((0, 3, 400, 70_000))
        results = []
        for tablet in tablets:
            tablet.clock_ms += step_ms
            results.append(tablet.run(*ops))
        assert results[0] == results[1]
    assert tablets[0].machine.state_hash == tablets[1].machine.state_hash
    assert states(tablets[0], "user:1") == states(tablets[1], "user:1")


@pytest.mark.parametrize(
    "op",
    [
        [32, 0, 1, [[b"p", b"a", LOG3.packed]]],
        [32, 1, 1, []],
        [32, 1, 1, [[b"p", b"", LOG3.packed]]],
        [32, 1, 1, [[b"p", b"a", LOG3.packed[:-1]]]],
        [32, 1, 1, [[b"p", b"a", b"\x63" + LOG3.packed[1:]]]],
        [32, 1, 1, [[b"p", b"a", LOG3.packed[:1] + bytes(28)]]],
        [32, 1, 1, [[b"p", b"a", LOG3.packed], [b"p", b"a", LOG3.packed]]],
        [35, 1, 1.5, 1, [b"p", b"a", LOG3.packed]],
    ],
)
def test_refuses_ops_that_could_not_be_carried_out(op: list[Any]) -> None:
    with pytest.raises(InvalidArgument, match="op 3"):
        commands.check(commands.encode(None, [op]))


def test_a_state_is_what_the_algorithms_make(tablet: Tablet) -> None:
    tablet.run(charge("ann"))
    assert states(tablet, "ann") == [algorithms.evaluate(None, tablet.clock_ms, LOG3)[1]]


def test_a_counter_that_changed_its_algorithm_can_be_deleted(tablet: Tablet) -> None:
    """Both states have the same length, but the sliding log reserves more than the window was charged."""
    assert admitted(tablet, charge("ann", limit=Limit(Algorithm.FIXED_WINDOW, 100, MINUTE, 0, 1)))
    assert admitted(tablet, charge("ann", limit=Limit(Algorithm.SLIDING_LOG, 100, MINUTE, 0, 2), cost=2))
    tablet.run(counter_commands.Reset(b"p", b"ann"))
    assert states(tablet, "ann") == [None]
    assert record_count(tablet) == 0
