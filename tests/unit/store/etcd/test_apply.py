"""What etcd's ops do that a comparison with etcd cannot show: limits, locks, history and splits."""

from unittest.mock import patch

import pytest

from kvstore.errors import Compacted, InvalidArgument
from kvstore.ports.etcd.handlers import kv
from kvstore.store import StoreLimits, commands
from kvstore.store.etcd import evaluation, tree
from kvstore.store.etcd.ops import EtcdAdvance, EtcdCompact, EtcdLargeTxn, EtcdOpen, EtcdShrink, EtcdTxn
from kvstore.store.etcd.queries import State
from kvstore.store.etcd.space import PREFIX, lease_id, lease_number
from kvstore.store.etcd.tree import Compare, Delete, Put, Range, Txn
from kvstore.store.format import keys
from kvstore.store.leases.ops import Grant
from kvstore.store.results import COMPACTED, LOCKED, OK, TOO_MUCH, WRITTEN_TWICE
from kvstore.store.txn import ops as txn
from tests.support.etcd_requests import LEASES, Requests
from tests.support.packed_queries import ask_packed
from tests.support.split_tablets import is_in, new_tablet, split

OPEN = EtcdOpen(1_000_000, 3_600_000)


def run(tablet, root):
    return tablet.run(EtcdTxn(root))[0]


def all_of(*requests):
    return Txn([], list(requests), [])


def state(tablet):
    return State(*ask_packed(tablet.machine, ["etcd_state"]))


def rewrite(tablet, count):
    for _ in range(count):
        run(tablet, Put(b"a"))


def test_opening_takes_only_a_new_shard_to_revision_1_and_makes_no_key(tablet):
    assert tablet.run(OPEN, OPEN) == [[OK, 1], [OK, 1]]
    assert (tablet.machine.key_count, tablet.machine.compacted) == (0, 0)
    run(tablet, Put(b"a"))
    rows, next_revision = ask_packed(tablet.machine, ["changes", 1, {}])
    assert ([(row[0], row[2]) for row in rows], next_revision) == ([(2, PREFIX + b"a")], 3)


def test_opening_again_changes_the_limits_and_keeps_the_floor(tablet):
    tablet.run(OPEN, EtcdCompact(1), EtcdOpen(5, 6))
    assert state(tablet) == State(1, 1, [5, 6])


def test_the_fast_path_of_a_put_does_what_a_txn_does(make_tablet):
    fast, general = make_tablet(), make_tablet()
    for tablet, wrap in ((fast, lambda put: put), (general, all_of)):
        tablet.run(OPEN, Grant(lease_id(1), 9_000))
        for number in range(40):
            run(tablet, wrap(Put(b"a", bytes(number * 50), lease=int(number % 3 == 0))))
    assert fast.pairs() == general.pairs()


@pytest.mark.slow
def test_random_trees_give_the_same_state_however_entries_are_batched(make_tablet):
    one_by_one, at_once, requests = make_tablet("rocks"), make_tablet(), Requests(7)
    ops = [OPEN, *(Grant(lease_id(number), 9_000) for number in LEASES[1:])]
    results = one_by_one.machine.apply([one_by_one.entry([commands.encode(None, ops)])])
    for _ in range(150):
        command = commands.encode(None, [EtcdTxn(kv._txn(requests.txn(), [0]))])
        results += one_by_one.machine.apply([one_by_one.entry([command])])
        requests.revision = one_by_one.machine.revision
    assert at_once.machine.apply(one_by_one.log) == results
    assert at_once.pairs() == one_by_one.pairs()


@pytest.mark.parametrize(
    "requests",
    [
        (Put(b"a"), Put(b"a")),
        (Put(b"new"), all_of(Delete(b"b", b"\0"))),
        (Delete(b"a", b"\0"), Put(b"a")),
    ],
)
def test_a_tree_that_writes_a_key_twice_changes_nothing(tablet, requests):
    tablet.run(OPEN, EtcdTxn(Put(b"a")))
    assert run(tablet, all_of(*requests)) == [WRITTEN_TWICE]
    assert (tablet.machine.revision, tablet.machine.key_count) == (2, 1)


@pytest.mark.parametrize(
    ("limit", "fitting", "last"),
    [
        ("DELETED_KEYS_MAX", 3, Delete(b"a", b"b")),
        ("READ_BYTES_MAX", 3 * 12, Delete(b"a", b"b")),
        ("READ_BYTES_MAX", 3 * 12, Range(b"a", b"b", count_only=True)),
        ("READ_BYTES_MAX", 12, Put(b"a1")),
        ("READ_KEYS_MAX", evaluation.SCAN_COST + 3, Txn([Compare(b"a", b"b", 0, tree.GREATER, 0)], [], [])),
    ],
)
def test_beyond_a_limit_nothing_happens(tablet, monkeypatch, limit, fitting, last):
    tablet.run(OPEN, EtcdTxn(all_of(*(Put(b"a%d" % number, bytes(10)) for number in range(3)))))
    monkeypatch.setattr(evaluation, limit, fitting - 1)
    assert run(tablet, all_of(Put(b"z"), last))[::2] == [TOO_MUCH, fitting - 1]
    assert (tablet.machine.revision, tablet.machine.key_count) == (2, 3)
    monkeypatch.setattr(evaluation, limit, fitting)
    assert run(tablet, all_of(Put(b"z"), last))[:2] == [OK, 3]


@pytest.mark.parametrize(
    ("last", "limit"),
    [
        (Delete(b"a", b"b"), "VISITED_BYTES_MAX"),
        (Put(b"a1"), "VISITED_BYTES_MAX"),
        (Put(b"a1", ignore_lease=True), "VISITED_BYTES_MAX"),
        (Txn([Compare(b"a", b"b", 0, tree.GREATER, 0)], [], []), "VISITED_BYTES_MAX"),
        (Delete(b"a", b"b", prev_kv=True), "READ_BYTES_MAX"),
        (Put(b"a1", prev_kv=True), "READ_BYTES_MAX"),
        (Put(b"a1", ignore_value=True), "READ_BYTES_MAX"),
        (Range(b"a1"), "READ_BYTES_MAX"),
    ],
)
def test_a_large_tree_counts_the_values_that_it_does_not_copy_against_another_limit(tablet, last, limit):
    tablet.run(OPEN, EtcdTxn(all_of(*(Put(b"a%d" % number, bytes(100)) for number in range(3)))))
    op = EtcdLargeTxn(all_of(Put(b"z"), last))
    with patch.object(evaluation, limit, 99):
        assert tablet.run(op)[0][::2] == [TOO_MUCH, 99]
    with patch.object(evaluation, "READ_BYTES_MAX", 99):
        assert tablet.run(op)[0][0] == (OK if limit == "VISITED_BYTES_MAX" else TOO_MUCH)


def test_writes_wait_for_a_prepared_transaction_that_has_read_their_key(tablet):
    tablet.run(OPEN, EtcdTxn(Put(b"b")))
    tablet.run(txn.Prepare(b"t", 6_000, [[0, 6_000]], [], [[txn.GET, PREFIX + b"b"]], [], None, False))
    for blocked in (Put(b"b"), Delete(b"b"), Delete(b"a", b"\0"), all_of(Txn([], [], [Put(b"b")]))):
        assert run(tablet, blocked) == [LOCKED]
    assert run(tablet, all_of(Range(b"b"), Put(b"c"), Delete(b"a", b"b")))[0] == OK
    tablet.run(txn.Decide(b"t", commit=False, branch=False))
    assert run(tablet, Put(b"b"))[0] == OK


def test_history_stays_until_the_floor_passes_it(make_tablet):
    tablet = make_tablet(limits=StoreLimits(history_revisions=5))
    tablet.run(OPEN)
    rewrite(tablet, 30)
    tablet.reopen()
    rewrite(tablet, 1)
    assert tablet.machine.compacted == 0
    tablet.run(EtcdCompact(10))
    assert tablet.machine.compacted == 10
    assert tablet.get(PREFIX + b"a", 10)[1] == 10


def test_skipped_revisions_cannot_be_read_and_do_not_age_the_history(make_tablet):
    tablet = make_tablet(limits=StoreLimits(history_revisions=5))
    tablet.run(EtcdOpen(10, 1 << 40))
    rewrite(tablet, 2)
    put = EtcdTxn(Put(b"a"))
    results = tablet.run(put, EtcdAdvance(900), EtcdAdvance(900), put, EtcdOpen(9, 1 << 40))
    assert [each[1] for each in results] == [4, 901, 901, 902, 902]
    tablet.reopen()
    rewrite(tablet, 1)
    assert [row[0] for row in ask_packed(tablet.machine, ["changes", 1, {}])[0]] == [2, 3, 4, 902, 903]
    reads = [
        ask_packed(tablet.machine, ["etcd", tree.packed(Range(b"a", revision=at))]) for at in (4, 5, 900, 901)
    ]
    assert [each[0] for each in reads] == [OK, COMPACTED, COMPACTED, OK]
    rewrite(tablet, 20)
    assert tablet.machine.compacted == 923 - 9


def test_a_compact_takes_no_history_from_http(make_tablet):
    tablet = make_tablet(limits=StoreLimits(history_revisions=20))
    tablet.run(OPEN)
    rewrite(tablet, 30)
    tablet.run(EtcdCompact(30))
    assert tablet.get(PREFIX + b"a", 11)[1] == 11
    assert ask_packed(tablet.machine, ["etcd", tree.packed(Range(b"a", revision=29))]) == [COMPACTED, 30]


@pytest.mark.parametrize("limits", [(10, 1 << 40), (1 << 40, 1_000)])
def test_without_a_compact_history_ends_at_the_limits_of_the_key_space(make_tablet, limits):
    tablet = make_tablet(limits=StoreLimits(history_revisions=0))
    tablet.run(EtcdOpen(*limits))
    for _ in range(30):
        tablet.clock_ms += 100
        rewrite(tablet, 1)
    floor = state(tablet).floor
    assert floor == tablet.machine.compacted in (20, 21)
    assert ask_packed(tablet.machine, ["etcd", tree.packed(Range(b"a", revision=5))]) == [COMPACTED, floor]
    with pytest.raises(Compacted):
        ask_packed(tablet.machine, ["etcd_page", tree.packed(Range(b"a")), 5])
    assert tablet.run(EtcdCompact(5))[0][0] == OK, "a client cannot know what was forgotten"


def test_the_record_of_the_key_space_goes_to_the_child_that_has_its_keys():
    parent = new_tablet()
    parent.run(OPEN, EtcdTxn(Put(b"a")), EtcdCompact(2))
    low, high = split(parent)
    home, other = (low, high) if is_in(1)(PREFIX) else (high, low)
    assert (state(home), home.machine.key_count) == (State(2, 2, [1_000_000, 3_600_000]), 1)
    assert keys.ETCD not in dict(other.pairs())


def nested(depth):
    return Txn([], [nested(depth - 1)] if depth > 1 else [], [])


@pytest.mark.parametrize(
    "op",
    [
        EtcdTxn(None),
        EtcdTxn([]),
        EtcdTxn([9, b"a"]),
        EtcdTxn(Put(b"")),
        EtcdTxn(Put(b"a", "text")),
        EtcdTxn(Put(b"a", lease=1 << 63)),
        EtcdTxn(Range(b"a", sort_target=5)),
        EtcdTxn(all_of(Compare(b"a", b"", 0, 0, 0))),
        EtcdTxn(Txn([Put(b"a")], [], [])),
        EtcdTxn(Txn([Compare(b"a", b"", tree.VALUE, tree.LESS, 0)], [], [])),
        EtcdTxn(Txn([Compare(b"a", b"", tree.MOD, tree.LESS, b"")], [], [])),
        EtcdTxn(Txn([Compare(b"a", b"", tree.MOD, 4, 0)], [], [])),
        EtcdTxn(nested(tree.DEPTH_MAX + 1)),
        EtcdTxn(all_of(*[Range(b"a")] * tree.PARTS_MAX)),
        EtcdShrink(Txn([], [], [all_of(Put(b"a"))])),
        EtcdOpen(-1, 0),
    ],
)
def test_a_malformed_op_is_refused_before_it_is_proposed(op):
    with pytest.raises(InvalidArgument):
        commands.check(commands.encode(None, [op]))


def test_the_deepest_tree_and_one_without_its_optional_fields_are_applied(tablet):
    for root in (nested(tree.DEPTH_MAX), [tree.PUT, b"a"], [tree.RANGE, b"a"], [tree.DELETE, b"a"]):
        commands.check(commands.encode(None, [EtcdTxn(root)]))
        assert run(tablet, root)[0] == OK


@pytest.mark.parametrize("number", [1, -1, (1 << 63) - 1, -(1 << 63)])
def test_a_lease_keeps_its_number(number):
    assert lease_number(lease_id(number)) == number


def test_a_foreign_lease_has_no_number():
    assert [lease_number(each) for each in (None, b"mine", b"{etcd}zz")] == [0, 0, 0]
