"""Reads of the history give the same answers in any state of the change indexes, and seek rarely."""

import random
from tempfile import TemporaryDirectory
from unittest.mock import patch

from kvstore.store import commands
from kvstore.store.engine import change_index
from kvstore.store.format.bounds import StoreLimits
from kvstore.store.kv import history
from kvstore.store.kv.queries import ChangeRow
from tests.support.packed_queries import ask_packed
from tests.support.tablets import Tablet, make_engines


def test_lists_counts_and_events_agree_with_a_model():
    for index_bytes in (3000, 1 << 20):
        with (
            TemporaryDirectory() as folder,
            patch.object(change_index, "INDEX_BYTES_MAX", index_bytes),
            patch.multiple(history, _INDEXING_COST_MIN=1, _INDEXING_COST_MAX=12),
        ):
            tablet = Tablet(make_engines("memory"), folder, StoreLimits(history_revisions=40))
            compare_with_model(tablet, seed=index_bytes)


def compare_with_model(tablet, seed):
    dice, names = random.Random(seed), [b"%02d" % each for each in range(20)]
    states, counted = [{}], 0
    for _ in range(300):
        ops = []
        for _ in range(dice.randint(1, 4)):
            start, end = sorted(dice.sample(names, 2))
            if dice.random() < 0.15:
                ops.append(commands.delete_range(start, end))
                state = {key: value for key, value in states[-1].items() if not start <= key < end}
            else:
                state = states[-1] | {start: dice.randbytes(dice.choice([8, 8, 1100]))}
                ops.append(commands.put(start, state[start]))
            if state != states[-1]:
                states.append(state)
        tablet.run(*ops)
        at = max(tablet.machine.compacted, dice.randrange(len(states) - 40, len(states)) // 5 * 5)
        (start, end), reverse = sorted(dice.sample(names, 2)), dice.random() < 0.5
        then, now = ([pair for pair in states[each].items() if start <= pair[0] < end] for each in (at, -1))
        rows = tablet.scan(start, end, revision=at, reverse=reverse)[0]
        assert [(key, value) for key, value, *_ in rows] == sorted(then, reverse=reverse)
        gained = history.Reader(tablet.machine.engine).keys_gained(start, end, at)
        assert gained in (None, len(now) - len(then))
        counted += gained is not None
        for packed in ask_packed(tablet.machine, ["changes", at + dice.randrange(5), {"limit": 5}])[0]:
            row = ChangeRow(*packed)
            assert (row.item and row.item[0]) == states[row.revision].get(row.key)
    assert counted


def seeks():
    return patch.object(history.Reader, "follow_back", autospec=True, side_effect=history.Reader.follow_back)


def test_a_watch_that_is_further_behind_than_an_index_reaches_seeks_rarely(tablet, monkeypatch):
    monkeypatch.setattr(change_index, "INDEX_BYTES_MAX", 500_000)
    for at in range(0, 6000, 100):
        tablet.run(*(commands.put(b"%d" % (each % 300), b"%d" % each) for each in range(at, at + 100)))
    values, revision = [], 1
    with seeks() as sought:
        while revision <= 6000:
            rows, revision = ask_packed(tablet.machine, ["changes", revision, {"limit": 100}])
            values += [int(ChangeRow(*row).item[0]) for row in rows]
    assert values == list(range(6000))
    assert sought.call_count < 200


def test_a_recent_list_does_not_visit_the_keys_that_were_deleted_before(tablet):
    tablet.run(*(commands.put(b"a%d" % each, b"") for each in range(1000)), commands.put(b"z", b""))
    tablet.run(commands.delete_range(b"a", b"b"))
    tablet.put(b"other", b"")
    with seeks() as sought:
        assert [row[0] for row in tablet.scan(revision=1002)[0]] == [b"z"]
    assert sought.call_count < 10


def test_the_index_that_was_used_longest_ago_makes_room(tablet):
    indexes = change_index.ChangeIndexes()
    first, second = indexes.since(tablet, 1), indexes.since(tablet, 2)
    first.byte_count = second.byte_count = change_index.INDEX_BYTES_MAX
    assert indexes.since(tablet, 1) is first
    assert indexes.since(tablet, 2) is not second
