"""The op that seals a shard, and what a sealed shard does."""

import pytest
from msgspec.structs import replace

from kvstore.errors import InvalidArgument, ShardSealed
from kvstore.rules.limits.limit import Algorithm, Limit
from kvstore.store import Machine, StoreLimits, commands
from kvstore.store.commands import RequestIdentity
from kvstore.store.counters.ops import Charge
from kvstore.store.format import keys
from kvstore.store.format.records import SealRecord
from kvstore.store.leases.ops import Grant, Revoke
from kvstore.store.majority_loss.ops import BeginRecovery, EndRecovery
from kvstore.store.queries import QUERIES
from kvstore.store.restore.ops import BeginRestore, EndRestore, PinHistory
from kvstore.store.results import OK, SEALED
from kvstore.store.splits.ops import HAS_PREPARED, IS_CLOSED, IS_PINNED, NO_OBSTACLE, OTHER_MEMBERS, Seal
from kvstore.store.txn.ops import Decide, Pause, Prepare
from tests.compat.op_samples import OPS
from tests.support.split_tablets import SEAL, Load, new_tablet, seal
from tests.support.tablets import VOTERS

PREPARE = Prepare(b"t", 9_000, [(0, 9_000)], [], [commands.put(b"a", b"1")], [], None, False)
IDENTITY = RequestIdentity(b"session", 1, 0, 0, None, None, b"ann")


def state_of(tablet):
    return [pair for pair in tablet.pairs() if pair[0] != keys.META], tablet.machine.revision


def test_a_seal_records_configuration_term_and_clock_and_survives_a_restart(make_tablet):
    tablet = make_tablet("rocks")
    members = replace(VOTERS, newest=9)
    tablet.term, tablet.clock_ms = 4, 7_000
    entries = [
        tablet.configuration_entry(members),
        tablet.entry([commands.encode(None, [Seal(VOTERS.voters[::-1])])]),
    ]
    assert tablet.machine.seal is None
    assert tablet.machine.apply(entries)[1][0].results == [[OK, NO_OBSTACLE]]
    assert tablet.machine.seal == SealRecord(members, 4, 7_000)
    tablet.reopen()
    assert tablet.machine.seal == SealRecord(members, 4, 7_000)
    assert tablet.machine.seal.configuration.voters == VOTERS.voters


@pytest.mark.parametrize(
    ("begin", "obstacle", "end"),
    [
        (BeginRestore(b"id", 5), IS_CLOSED, EndRestore(b"id", True)),
        (BeginRecovery(b"id"), IS_CLOSED, EndRecovery(b"id", 5)),
        (PREPARE, HAS_PREPARED, Decide(b"t", True, True)),
    ],
)
def test_a_seal_is_refused_and_changes_nothing_until_its_obstacle_is_gone(tablet, begin, obstacle, end):
    tablet.run(begin)
    before = state_of(tablet)
    assert tablet.run(SEAL) == [[OK, obstacle]]
    assert (tablet.machine.seal, state_of(tablet)) == (None, before)
    tablet.run(end)
    seal(tablet)


def test_a_pin_refuses_the_seal_until_it_expires(tablet):
    tablet.run(PinHistory(None, 500))
    tablet.clock_ms += 499
    assert tablet.run(SEAL) == [[OK, IS_PINNED]]
    tablet.clock_ms += 1
    seal(tablet)


def test_a_prepared_transaction_is_named_only_if_nothing_else_is_in_the_way(tablet):
    tablet.run(PREPARE, PinHistory(None, 500))
    assert tablet.run(SEAL) == [[OK, IS_PINNED]]


@pytest.mark.parametrize(
    "change",
    [
        {"voters": VOTERS.voters[:2]},
        {"voters": (*VOTERS.voters[:2], "n3/2")},
        {"learners": ("n4/2",)},
        {"outgoing": VOTERS.voters[:1]},
    ],
)
def test_a_seal_is_refused_after_a_change_of_members_in_the_same_apply(tablet, change):
    entries = [
        tablet.configuration_entry(replace(VOTERS, **change)),
        tablet.entry([commands.encode(None, [SEAL])]),
    ]
    assert tablet.machine.apply(entries)[1][0].results == [[OK, OTHER_MEMBERS]]


def test_a_seal_ends_the_pause_of_transactions(tablet):
    tablet.run(Pause(b"split", 5_000))
    seal(tablet)
    assert not tablet.machine.intents.is_paused(tablet.clock_ms)


@pytest.mark.parametrize("wants_results", [True, False])
def test_commands_before_the_seal_in_its_entry_are_applied_and_those_behind_it_are_not(tablet, wants_results):
    put = commands.put
    packed = [
        (None, [put(b"a", b"1")]),
        (None, [SEAL]),
        (None, [put(b"b", b"2")]),
        (IDENTITY, [put(b"c", b"3")] * 2),
    ]
    entry = tablet.entry(commands.encode(*each) for each in packed)
    [answers] = tablet.machine.apply([entry], wants_results=wants_results)
    assert [answer.results for answer in answers[-2:]] == [[[SEALED]], [[SEALED]] * 2] * wants_results
    assert [key for key, _ in tablet.pairs() if key[:1] != b"m"] == [keys.change(1), b"ha"]


def test_after_the_seal_no_op_and_no_passing_of_time_changes_a_record():
    load = Load(1, tablet := new_tablet())
    load.run(100)
    load.settle()
    seal(tablet)
    before, clock_ms = state_of(tablet), tablet.clock_ms
    for op in OPS.values():
        tablet.clock_ms += 100_000
        assert tablet.run(op) == [[SEALED]]
    assert (state_of(tablet), tablet.machine.clock_ms) == (before, clock_ms)


def test_a_retry_of_an_applied_request_gets_sealed_too(tablet):
    tablet.run_as(IDENTITY, commands.incr(b"n"))
    seal(tablet)
    assert tablet.run_as(IDENTITY, commands.incr(b"n")).results == [[SEALED]]


def test_a_sealed_shard_follows_its_raft_configuration_but_its_seal_stays(tablet):
    seal(tablet)
    alone = replace(VOTERS, voters=("n1/1001",))
    tablet.machine.apply([tablet.configuration_entry(alone)])
    assert (tablet.machine.configuration, tablet.machine.seal.configuration) == (alone, VOTERS)


def test_a_sealed_shard_answers_no_query(tablet):
    seal(tablet)
    for shape in QUERIES.values():
        with pytest.raises(ShardSealed):
            tablet.machine.query(shape(*[b"a"] * len(shape.__struct_fields__)))


def test_a_sealed_leader_refuses_no_charge_from_its_old_counters(tablet):
    charge = Charge(1, 1 << 20, ((b"p", b"ann", Limit(Algorithm.FIXED_WINDOW, 1, 60_000, 0, 1).packed),))
    tablet.run(charge)
    assert tablet.machine.refusal(commands.encode(None, [charge]), tablet.clock_ms) is not None
    seal(tablet)
    assert tablet.machine.refusal(commands.encode(None, [charge]), tablet.clock_ms) is None


def test_a_sealed_shard_has_no_background_work_also_after_a_restart(tablet):
    def work(machine):
        return [
            machine.next_deadline_ms,
            machine.has_lease_ends,
            machine.intents.pending,
            machine.limits_to_propose(),
        ]

    tablet.run(Grant(b"l", 500), commands.put(b"b", b"", lease=b"l", ttl_ms=900), Revoke(b"l", 1))
    tablet.run(PREPARE, Decide(b"t", True, True), commands.set_limits(StoreLimits(history_ms=5)))
    assert all(work(tablet.machine))
    seal(tablet)
    assert not any(work(tablet.machine))
    assert not any(work(Machine(tablet.machine.engine)))


@pytest.mark.parametrize(
    ("identity", "ops"), [(IDENTITY, [SEAL]), (None, [SEAL, commands.put(b"a", b"")]), (None, [SEAL, SEAL])]
)
def test_a_seal_must_be_alone_in_a_command_without_an_identity(identity, ops):
    with pytest.raises(InvalidArgument, match="a seal must be the only op"):
        commands.check(commands.encode(identity, ops))
