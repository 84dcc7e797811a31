"""What the two children of a sealed tablet contain, and that they behave as their parent would have."""

import ast
import inspect
from functools import partial
from unittest.mock import patch

import pytest

from kvstore.errors import Fatal
from kvstore.placement.hashing import ShardMap
from kvstore.reserved import LEASE_HOMES
from kvstore.store import StoreLimits, commands, deadlines
from kvstore.store.commands import RequestIdentity
from kvstore.store.format import keys
from kvstore.store.kv.queries import ChangePage, ChangeRow
from kvstore.store.leases.ops import Attach, Ended, Grant, Revoke, ShardDone
from kvstore.store.restore.ops import BeginRestore, EndRestore
from kvstore.store.results import OK, SESSION_CAP
from kvstore.store.splits.halves import DEADLINE_RULES, RULES, Halves
from kvstore.store.txn.ops import Decide, Prepare, Txn
from tests.support.packed_queries import ask_packed
from tests.support.split_tablets import (
    COUNTERS,
    KEYS,
    LEASES,
    LOCKS,
    ROOT,
    SHARDS,
    Load,
    is_in,
    keys_in,
    new_tablet,
    split,
)

LOW, HIGH = SHARDS.children_of(ROOT)


def loaded(seed):
    """Equal seeds give equal tablets."""
    load = Load(seed, new_tablet())
    load.run(150)
    load.settle()
    return load.tablet


def test_every_kind_of_record_has_a_rule():
    """A kind is the beginning of a bytes literal in `keys.py`, except the bounds of ranges."""
    module = ast.parse(inspect.getsource(keys))
    bounds = [
        each for each in module.body if isinstance(each, ast.AnnAssign) and each.target.id.endswith("_END")
    ]
    nodes = (node for each in module.body if each not in bounds for node in ast.walk(each))
    literals = {node.value for node in nodes if isinstance(node, ast.Constant) and type(node.value) is bytes}
    kinds = {keys.kind_of(each) for each in literals - {b"lm"} if each[:1].isalnum()}
    assert kinds == {*RULES, keys.DEADLINE}


def test_every_kind_of_deadline_has_a_rule():
    kinds = {value for name, value in vars(deadlines).items() if name.isupper() and isinstance(value, int)}
    assert kinds == DEADLINE_RULES.keys()


@pytest.mark.parametrize("key", [b"zebra", b"mz", b"l\x06id", deadlines.deadline_key(5, 99, b"x")])
def test_a_record_of_an_unknown_kind_is_fatal(key):
    tablet = new_tablet()
    tablet.machine.engine.write({key: b""})
    with pytest.raises(Fatal, match="unknown kind of record"):
        split(tablet)


@pytest.mark.parametrize(("founding", "shard"), [(1, 0), (1, 5), (4, 3), (4, 9), (2048, 7)])
def test_a_key_goes_to_the_child_that_the_shard_map_names(founding, shard):
    before, after = ShardMap(founding, shard), ShardMap(founding, shard + 1)
    halves = Halves(new_tablet().machine.engine, before, shard)
    own = [
        key for key in (b"%d" % number for number in range(8 * before.count)) if before.shard_of(key) == shard
    ]
    assert own
    assert [after.children_of(shard)[halves.half_of(key)] for key in own] == list(map(after.shard_of, own))


def reads(tablet, shard):
    """What a tablet says about the keys, locks, leases and counters of `shard`, with all their history."""
    query, owns = partial(ask_packed, tablet.machine), is_in(shard)
    revision, compacted = query(["revision"])
    leases = [lease for lease in LEASES if owns(LEASE_HOMES + lease)]
    counters = [
        (group + end, subject) for group, subject, home in COUNTERS if owns(home) for end in (b"", b"/")
    ]
    generations = [(b"far", 2), *((lease, number) for lease in LEASES for number in range(1, 30))]
    return {
        "revisions": (revision, compacted),
        "scans": [
            [row for row in tablet.scan(revision=at)[0] if owns(row[0])]
            for at in range(compacted, revision + 1, 9)
        ],
        "gets": [tablet.get(key, at) for key in filter(owns, KEYS) for at in (None, compacted, revision - 5)],
        "deletions": [query(["deletion", key]) for key in filter(owns, KEYS)],
        "changes": [row for row in query(["changes", compacted, {"prev": True}])[0] if owns(row[2])],
        "holders": [query(["lock_queue", name, 10]) for name in filter(owns, LOCKS)],
        "leases": (query(["leases", leases]), query(["lease_owners", leases])),
        "ends": [row[:3] for row in query(["lease_ends", 0, 100]) if row[1] in leases],
        "attached": [
            key for each in generations for key in query(["lease_keys", *each, b"", 100])[0] if owns(key)
        ],
        "counters": query(["counters", counters, None]),
    }


def assert_continues(child, twin, shard, seed):
    """`twin` is an ancestor that was never sealed."""
    assert reads(child, shard) == reads(twin, shard)
    assert child.machine.key_count == len(child.scan()[0])
    assert all(is_in(shard)(row[0]) for row in child.scan()[0])
    load = Load(seed, child, shard)
    for _ in range(150):
        child.clock_ms = twin.clock_ms = child.clock_ms + 10
        command = load.command(load.own_op())
        assert child.apply(command) == twin.apply(command)
    assert reads(child, shard) == reads(twin, shard)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 14))])
def test_a_child_answers_queries_and_ops_as_its_parent_would_have(seed):
    for child, shard in zip(split(loaded(seed)), (LOW, HIGH), strict=True):
        assert_continues(child, loaded(seed), shard, seed)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 5))])
def test_a_grandchild_answers_as_its_grandparent_would_have(seed):
    for child, shard in zip(split(loaded(seed)), (LOW, HIGH), strict=True):
        for grandchild, its_shard in zip(split(child, shard), SHARDS.children_of(shard), strict=True):
            assert_continues(grandchild, loaded(seed), its_shard, seed)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_everything_that_can_expire_in_a_child_does_and_leaves_no_record(seed):
    for child in split(loaded(seed)):
        for _ in range(12):
            child.clock_ms += 700_000
            child.run(commands.expire(child.term, 1_000))
            for generation, lease, kind, shards in ask_packed(child.machine, ["lease_ends", 0, 100]):
                child.run(
                    Ended([(lease, generation, kind)], 100),
                    ShardDone([(generation, each) for each in shards]),
                )
        left = {keys.kind_of(key) for key, _ in child.pairs()}
        assert left.isdisjoint({b"a", b"b", b"d", b"e", b"f", b"n", b"q", b"r", b"s", b"u"})
        assert {kind for kind in left if kind.startswith(b"l")} == {keys.LEASE_GENERATION}
        assert not child.machine.has_lease_ends


def test_compaction_in_a_child_removes_all_old_versions_from_before_the_split():
    for child, shard in zip(split(loaded(0)), (LOW, HIGH), strict=True):
        assert {keys.MARKER, keys.OLD} <= {key[:1] for key, _ in child.pairs()}
        for key in keys_in(shard)[:12]:
            child.clock_ms += 700_000
            child.put(key, b"")
        assert {keys.MARKER, keys.OLD}.isdisjoint(key[:1] for key, _ in child.pairs())


@pytest.mark.parametrize("options", [{}, {"prefixes": [b""]}, {"keys": [b"", keys_in(HIGH)[0]]}])
def test_a_change_of_the_other_half_is_not_returned_but_keeps_its_place(options):
    parent, (first, last, *_), own = new_tablet(), keys_in(LOW), keys_in(HIGH)[0]
    parent.put(first, b"secret")
    parent.run(Txn([], [commands.put(key, b"1") for key in (first, own, last)], []))
    high = split(parent)[1]
    page = ChangePage(*ask_packed(high.machine, ["changes", 1, options]))
    [row] = (ChangeRow(*row) for row in page.rows)
    assert (row.key, row.revision, row.before, row.after, page.next_revision) == (own, 2, 1, 1, 3)
    assert not any(b"secret" in value for _, value in high.pairs())


@pytest.mark.parametrize("registered", [[], [77], [ROOT, 77]])
@pytest.mark.parametrize("has_ended", [False, True])
def test_a_lease_with_keys_in_its_own_shard_has_that_shard_registered_by_id(registered, has_ended):
    parent, lease = new_tablet(), keys_in(HIGH, LEASE_HOMES)[0]
    parent.run(Grant(lease, 5_000), commands.put(keys_in(LOW)[0], b"", lease=lease))
    parent.run(*[Attach(lease, 1, shard) for shard in registered], *[Revoke(lease, 1)] * has_ended)
    low, high = split(parent)
    shards = sorted({ROOT, *registered})
    assert [ask_packed(child.machine, ["lease_shards", 1]) for child in (low, high)] == [[], shards]
    high.run(Revoke(lease, 1))
    for shard in shards:
        assert high.machine.has_lease_ends
        high.run(ShardDone([(1, shard)]))
    assert not high.machine.has_lease_ends


def test_both_children_replay_the_result_of_a_request():
    parent, identity = new_tablet(), RequestIdentity(b"session", 1, 0, 0, None, None, b"ann")
    first = parent.run_as(identity, commands.incr(b"n"))
    for child in split(parent):
        again = child.run_as(identity, commands.incr(b"n"))
        assert (again.replayed, again.results) == (True, first.results)


def test_a_child_that_inherits_from_its_parent_keeps_the_cap_of_a_user_without_reading_all_sessions():
    def write(tablet, session, user):
        return tablet.run_as(
            RequestIdentity(session, 1, 0, 0, None, None, user), commands.incr(b"n")
        ).results[0][0]

    parent = new_tablet()
    parent.run(commands.set_limits(StoreLimits(session_share_bytes_max=200)))
    write(parent, b"first", b"ann")
    for child in split(parent):
        child.machine.inherit(parent.machine)
        with patch.object(child.machine.engine, "scan", wraps=child.machine.engine.scan) as scan:
            assert [write(child, b"second", b"ann"), write(child, b"third", b"bob")] == [SESSION_CAP, OK]
        assert keys.SESSION not in [call.args[0] for call in scan.call_args_list]


def test_both_children_know_that_a_restore_is_complete():
    parent = new_tablet()
    parent.run(BeginRestore(b"id", 50), EndRestore(b"id", True))
    before = ask_packed(parent.machine, ["restore"])
    assert [ask_packed(child.machine, ["restore"]) for child in split(parent)] == [before] * 2


def test_only_the_low_child_inherits_a_committed_transaction():
    parent, put = new_tablet(), commands.put(keys_in(HIGH)[0], b"1")
    parent.run(Prepare(b"t", 9_000, [(0, 9_000)], [], [put], [], None, False), Decide(b"t", True, True))
    assert [child.machine.intents.is_committed(b"t") for child in split(parent)] == [True, False]
