"""The ops that stage a large write, and the one that applies it."""

import pytest

from kvstore.store import commands, deletes
from kvstore.store.format import keys
from kvstore.store.redis import apply
from kvstore.store.redis.ops import CommitStaged, DropStaged, StageAnswer, StageWrites
from kvstore.store.redis.queries import AnswerPiece
from kvstore.store.request_identity import RequestIdentity
from kvstore.store.results import OK
from kvstore.store.splits.ops import Seal
from kvstore.store.txn.ops import Prepare
from tests.support.packed_queries import ask_packed
from tests.support.tablets import VOTERS

IDENTITY = RequestIdentity(b"s", 0)
KEYS = [b"%d" % number for number in range(9)]
OLD, NEW = [b"old"] * 6 + [None] * 3, [None] * 3 + [b"new"] * 6
COMMIT = CommitStaged(1, 3, [(IDENTITY, b"in pieces")], [])


@pytest.fixture(autouse=True)
def small_parts(monkeypatch):
    monkeypatch.setattr(apply, "PART_CHANGES", 2)


def staged(tablet):
    tablet.run(*(commands.put(key, b"old") for key in KEYS[:6]))
    tablet.run(StageWrites(1, 0, {}, dict.fromkeys((b"absent", b"too", *KEYS[:3])), []))
    tablet.run(StageWrites(1, 1, {b"read": 0}, dict.fromkeys(KEYS[3:], (b"new", None)), []))
    tablet.run(StageAnswer(1, 2, IDENTITY, 0, b"piece"))
    return tablet


def values(tablet, revision=None):
    return [tablet.value(key, revision) for key in KEYS]


def piece(tablet):
    return tablet.machine.query(AnswerPiece(b"s", 0, 0))


def hidden(tablet):
    kinds = keys.STAGING, keys.STAGED_WRITES, keys.PIECE_LISTS, keys.ANSWER_PIECE
    return [key for key, _ in tablet.pairs() if key.startswith(kinds)]


def test_the_parts_take_effect_at_one_revision_and_a_watch_gets_them_in_order(tablet):
    staged(tablet).reopen()
    assert (values(tablet), piece(tablet)) == (OLD, None)
    assert sum(map(bool, deletes.copied_bytes(tablet.machine, COMMIT, 0))) == 3
    assert tablet.run(COMMIT) == [[OK, 7, False]]
    assert (values(tablet, 6), values(tablet), piece(tablet)) == (OLD, NEW, b"piece")
    seen, place = [], [7, 0]
    while place[0] == 7:
        rows, *place = ask_packed(tablet.machine, ["changes", 7, {"ordinal": place[1]}])
        seen += [(row[2], *row[-2:]) for row in rows]
    assert seen == [(key, at, 8 - at) for at, key in enumerate(KEYS)]


@pytest.mark.parametrize(
    "between",
    [
        commands.put(b"read", b""),
        Prepare(b"id", 6_000, [[0, 6_000]], [], [commands.put(KEYS[-1], b"")], [], None, False),
        StageWrites(1, 0, {}, {KEYS[0]: None}, []),
        DropStaged(1),
    ],
)
def test_a_conflict_or_a_missing_part_voids_all_of_it(tablet, between):
    staged(tablet).run(between)
    assert COMMIT.result_of(tablet.run(COMMIT)[0]).is_void
    assert (values(tablet), hidden(tablet), tablet.machine.first_result(IDENTITY)) == (OLD, [], None)


def test_a_new_term_and_a_seal_drop_the_parts(make_tablet):
    elected, sealed = staged(make_tablet()), staged(make_tablet())
    elected.term += 1
    elected.run(StageWrites(1, 0, {}, {KEYS[0]: None}, []))
    sealed.run(Seal(list(VOTERS.voters)))
    assert hidden(elected) == hidden(sealed) == []


@pytest.mark.parametrize("is_acknowledged", [True, False])
def test_an_answer_stays_unchanged_until_it_is_acknowledged_or_expires(tablet, is_acknowledged):
    staged(tablet).run(COMMIT)
    tablet.run(StageAnswer(1, 0, IDENTITY, 0, b"other"), DropStaged(1))
    tablet.reopen()
    assert piece(tablet) == b"piece"
    tablet.clock_ms += 0 if is_acknowledged else tablet.machine.limits.session_lifetime_ms + 1
    tablet.run_as(RequestIdentity(b"s" if is_acknowledged else b"other", 0, acked_below=1))
    assert hidden(tablet) == []


@pytest.mark.parametrize("restarts", [False, True])
def test_between_slices_nothing_of_it_shows_and_a_restart_changes_nothing(make_tablet, restarts):
    whole, sliced = staged(make_tablet()), staged(make_tablet())
    ops = [commands.put(KEYS[-1], b"before"), COMMIT, commands.put(KEYS[-2], b"after")]
    entries = [whole.entry([commands.encode(None, ops)])]
    whole.machine.apply(entries)
    while not sliced.machine.apply_slice(entries, work=1):
        assert (values(sliced), values(sliced, 5)) == (OLD, [*OLD[:5], *[None] * 4])
        if restarts and sliced.machine.engine.get(keys.marker(KEYS[-1], 8)) is not None:
            sliced.reopen()
            restarts = False
    assert not restarts
    assert sliced.pairs() == whole.pairs()
