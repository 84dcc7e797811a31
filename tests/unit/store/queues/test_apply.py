"""The ops of work queues, against a model."""

from random import Random

import pytest

from kvstore.reserved import is_queue_key
from kvstore.store import commands
from kvstore.store.queues import apply
from kvstore.store.queues.layout import Layout, Summary, decoded
from kvstore.store.queues.ops import Acknowledge, CancelAny, Enqueue, Extend, GiveBack, Purge, Take, TakeMany
from kvstore.store.queues.queries import WaitingItems
from kvstore.store.results import ITEM_LOST, OK, REFUSED
from tests.support.packed_queries import ask_packed
from tests.support.tablets import Tablet, make_engines

NAME, TTL_MS = b"a{b}%", 1_000


def keys_of(tablet):
    return [row[0] for row in ask_packed(tablet.machine, ["scan", b"", None, {}])[0]]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["memory", "rocksdb"])
def test_random_ops_give_the_results_of_a_model(kind, tmp_path, monkeypatch):
    monkeypatch.setattr(apply, "PURGED_MAX", 3)
    rng, tablet = Random(1), Tablet(make_engines(kind), str(tmp_path / "tablet"))
    values, fresh, holds, tokens, last_id = {}, [], {}, [(0, bytes(12))], 0
    for step in range(1500):
        tablet.clock_ms += rng.choice((0, 0, 20, 300))
        now, draw, before = tablet.clock_ms, rng.random(), tablet.machine.revision
        if draw < 0.27:
            [[_, item_id]] = tablet.run(Enqueue(NAME, b"%d" % step))
            assert item_id > last_id
            values[item_id], last_id = b"%d" % step, item_id
            fresh.append(item_id)
        elif draw < 0.6:
            secret = rng.randbytes(12)
            due = [
                item_id for due_ms, item_id in sorted((h[0], i) for i, h in holds.items()) if due_ms <= now
            ]
            expected = [REFUSED]
            if due or fresh:
                item_id = due[0] if due else fresh.pop(0)
                count = holds[item_id][2] + 1 if due else 1
                holds[item_id], expected = (now + TTL_MS, secret, count), [OK, item_id, secret, count]
                expected.append([values[item_id]])
                tokens.append((item_id, secret))
            assert tablet.run(Take(NAME, secret, TTL_MS)) == [expected]
        elif draw < 0.99:
            item_id, secret = token = rng.choice(tokens[-4:])
            due_ms, held_by, count = holds.get(item_id, (0, b"", 0))
            op = rng.choice((*[Acknowledge(NAME, *token)] * 4, Extend(NAME, *token)))
            op = GiveBack(NAME, *token, rng.choice((0, 500)), False) if draw < 0.66 else op
            is_held = held_by == secret and now < due_ms
            assert tablet.run(op)[0][0] == (OK if is_held else ITEM_LOST)
            if is_held and isinstance(op, Acknowledge):
                del holds[item_id]
            elif is_held:
                is_kept = isinstance(op, Extend)
                holds[item_id] = (now + TTL_MS, secret, count) if is_kept else (now + op.delay_ms, b"", count)
        else:
            count, has_more = 0, True
            while has_more:
                [[_, deleted, has_more]] = tablet.run(Purge(NAME))
                count += deleted
            assert (count, keys_of(tablet)) == (len(fresh) + len(holds), [])
            fresh, holds, before = [], {}, tablet.machine.revision
        assert tablet.machine.revision - before <= 1
        assert tablet.machine.key_count == len(fresh) + 3 * len(holds) + bool(fresh or holds)
    assert all(map(is_queue_key, keys_of(tablet)))
    tablet.machine.close()


def test_keys_that_no_queue_has_written_do_not_halt_the_replica(tmp_path):
    tablet, keys = Tablet(make_engines("memory"), str(tmp_path / "tablet")), Layout(NAME)
    tablet.put(keys.summary, b"not a summary")
    [[_, first], [_, second]] = tablet.run(Enqueue(NAME, b"1"), Enqueue(NAME, b"2"))
    tablet.run(commands.delete(keys.item(first)))
    take = Take(NAME, bytes(12), TTL_MS)
    assert [result[0] for result in tablet.run(take, take)] == [REFUSED, OK]
    tablet.put(keys.hold(second), b"\xc1")
    assert tablet.run(Acknowledge(NAME, second, bytes(12)), Purge(NAME)) == [[ITEM_LOST], [OK, 1, False]]
    assert keys_of(tablet) == []


@pytest.mark.parametrize("kind", ["memory", pytest.param("rocksdb", marks=pytest.mark.slow)])
def test_fresh_items_keep_their_order_and_count_whichever_are_cancelled(kind, tmp_path, monkeypatch):
    monkeypatch.setattr(apply, "PURGED_MAX", 3)
    rng, tablet = Random(1), Tablet(make_engines(kind), str(tmp_path / "tablet"))
    fresh, ever = [], [0]
    for _ in range(300):
        draw = rng.random()
        if draw < 0.25:
            ids = [item_id for _, item_id in tablet.run(*[Enqueue(NAME, b"v")] * rng.randint(1, 5))]
            assert ids[0] > ever[-1]
            fresh, ever = fresh + ids, ever + ids
        elif draw < 0.85:
            ids = rng.choices(ever[-12:], k=2)
            for item_id, result in zip(
                ids, tablet.run(*(CancelAny(NAME, i, True) for i in ids)), strict=True
            ):
                assert result == [OK, item_id in fresh]
                fresh = [each for each in fresh if each != item_id]
        elif draw < 0.95:
            [result] = tablet.run(TakeMany(NAME, bytes(12), [TTL_MS] * 2, 0, False))
            taken = [row[1] for row in result[2]] if result[0] == OK else []
            assert taken == fresh[:2]
            for item_id in taken:
                tablet.run(Acknowledge(NAME, item_id, bytes(12)))
            del fresh[:2]
        else:
            assert tablet.run(Purge(NAME)) == [[OK, len(fresh[:3]), len(fresh) > 3]]
            del fresh[:3]
        summary = decoded(tablet.value(Layout(NAME).summary), Summary) if fresh else Summary(0, 0)
        assert (summary.fresh_count, tablet.machine.key_count) == (len(fresh), len(fresh) + bool(fresh))
        assert [row.item_id for row in tablet.machine.query(WaitingItems(NAME, 0, 0, 0)).rows] == fresh
    tablet.machine.close()
