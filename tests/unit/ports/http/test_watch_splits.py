"""Watches across splits, on a node without local replicas."""

from itertools import count
from random import Random

import pytest

from kvstore.base.encoding import api
from kvstore.errors import NoLeader
from kvstore.node.watch import hub, positions
from kvstore.node.watch.hub import PROGRESS_S
from kvstore.node.watch.source import FRESH_S
from kvstore.placement import ShardMap
from kvstore.store import StoreLimits
from tests.support.api_node import ApiNode
from tests.support.shares import few
from tests.unit.ports.http.watch_calls import (
    by_key,
    events_of,
    forget_splits,
    last_position,
    pass_time,
    watch,
)

KEYS = [f"k{number}" for number in range(12)] + ["{t}a", "{t}b"]
QUERIES = {
    "?": KEYS,
    "?prefix=k1&": ["k1", "k10", "k11"],
    "?prefix=%7Bt%7D&": ["{t}a", "{t}b"],
    "?key=k0&": ["k0"],
    "?key=k0&key=k1&key=k2&": ["k0", "k1", "k2"],
}


def key_in(shard, founding=2):
    """A key of a shard, which may be a future child."""
    depth = ShardMap(founding).bits_of(shard)
    shard_map = ShardMap(founding, sealed=(1 << depth) - founding)
    return next(key for key in map("k{}".format, count()) if shard_map.shard_of(key.encode()) == shard)


def split(node, shard_count):
    node.router.split(shard_count)
    node.runtime.turn()


def closed(node, reply):
    for watcher in list(node.watches.watchers):
        watcher.close()
    node.runtime.run(0.5)
    return last_position(reply)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_watches_see_each_change_once_and_resume_from_every_line(seed, monkeypatch):
    """Slow and fast watches stay open, while shards split between puts and range deletes."""
    monkeypatch.setattr(hub, "MOVED_AT_ONCE", 2)
    rng, node, history, present = Random(seed), ApiNode(1 + seed % 2), [], set()
    replies = [(query, watch(node, query)) for query in [*QUERIES, *QUERIES]]
    slow = [reply.stream for _, reply in replies[len(QUERIES) :]]

    def drain(stream, room):
        stream.room, resume, stream.waiting = room, stream.waiting, None
        if resume is not None:
            resume()

    for step in range(40):
        draw, key = rng.random(), rng.choice(KEYS)
        if draw < 0.15:
            # Until the next turn, the feeds follow the old map.
            node.router.split(node.router.shard_map.count + rng.choice((1, 1, 3)))
        elif draw < 0.25:
            node.ask("DELETE", "/v1/kv?start=%00&confirm=*")
            history += [("delete", each, None) for each in present]
            present.clear()
        else:
            node.put(key, str(step))
            history.append(("put", key, str(step)))
            present.add(key)
        drain(rng.choice(slow), rng.choice((1, 2)))
    for stream in slow:
        drain(stream, 1000)
    pass_time(node, 1.0)
    assert node.watches.feeds.keys() == set(node.router.shard_map.shards)
    for query, reply in replies:
        assert by_key(events_of(reply)) == by_key([each for each in history if each[1] in QUERIES[query]])
    for query, reply in rng.sample(replies, 2):
        for seen, line in enumerate(reply.lines):
            assert by_key(events_of(watch(node, f"{query}from={line['pos']}"))) == by_key(
                events_of(reply)[seen:]
            )
            closed(node, reply)


def test_watches_move_in_turns_and_get_valid_positions_meanwhile(monkeypatch):
    monkeypatch.setattr(hub, "MOVED_AT_ONCE", 1)
    node = ApiNode(2)
    replies = [watch(node) for _ in range(6)]
    node.router.split(3)
    node.runtime.call_soon(node.runtime.call_soon, node.put, key_in(1), "1")
    node.runtime.turn()
    node.put(key_in(3), "2")
    assert {len(positions.unseal(reply.lines[1]["pos"])) for reply in replies} == {2, 4}
    for reply in replies:
        assert [value for _, _, value in events_of(reply)] == ["1", "2"]
        assert events_of(watch(node, f"?from={reply.lines[1]['pos']}")) == [("put", key_in(3), "2")]


@pytest.mark.parametrize("founding", [1, 2])
def test_a_watch_of_one_key_follows_one_child(founding):
    node = ApiNode(founding)
    reply = watch(node, "?key=a")
    split(node, 8)
    node.put("a")
    shard = node.router.shard_of(b"a")
    assert list(node.watches.feeds) == [shard]
    assert reply.lines[-1]["shard"] == shard
    assert positions.unseal(last_position(reply)) == {shard: (positions.behind(1), ())}


def test_keys_that_a_split_separates_keep_a_narrow_position():
    node, low, high = ApiNode(2), key_in(2), key_in(3)
    query = f"?key={low}&key={high}&"
    reply = watch(node, query)
    before = last_position(reply)
    split(node, 3)
    node.put(low, "1")
    pass_time(node, PROGRESS_S)
    assert reply.lines[-1]["type"] == "progress"
    position = closed(node, reply)
    assert positions.unseal(position) == {2: (positions.behind(1), ()), 3: (positions.behind(0), ())}
    node.put(high, "2")
    node.router.fail[1] = NoLeader("this shard is not needed")
    assert events_of(watch(node, f"{query}from={position}")) == [("put", high, "2")]
    assert events_of(watch(node, f"?key={high}&from={position}")) == [("put", high, "2")]
    assert len(events_of(watch(node, f"{query}from={before}"))) == 2
    node.router.fail.clear()
    for other in ("?", f"?key={key_in(1)}&", f"{query}key={key_in(1)}&"):
        node.problem(watch(node, f"{other}from={position}"), 400, "invalid-argument")


def test_the_position_of_keys_in_several_shards_serves_any_watch_after_a_split():
    node = ApiNode(2)
    reply = watch(node, f"?key={key_in(2)}&key={key_in(1)}")
    split(node, 4)
    node.put(key_in(2), "1")
    node.put(key_in(3), "2")
    assert events_of(watch(node, f"?from={last_position(reply)}")) == [("put", key_in(3), "2")]


@pytest.mark.parametrize("query", QUERIES)
@pytest.mark.parametrize("writes", few([0, 20], 1), ids=["equal entries", "different entries"])
def test_a_node_that_has_heard_of_no_split_takes_a_later_position(query, writes):
    node = ApiNode(2)
    reply = watch(node, query)
    split(node, 8)
    for key in KEYS[:writes]:
        node.put(key, "seen")
    pass_time(node, PROGRESS_S)
    position = closed(node, reply)
    for key in KEYS:
        node.put(key, "new")
    forget_splits(node)
    resumed = watch(node, f"{query}from={position}")
    assert resumed.lines[0]["pos"] == position
    assert sorted(events_of(resumed)) == sorted(("put", key, "new") for key in QUERIES[query])


@pytest.mark.parametrize("content", [[1, 2, 3, 4], [{2: 1}]])
def test_a_position_for_splits_that_never_happened_is_compacted(content):
    node = ApiNode(2)
    node.problem(watch(node, f"?key={key_in(2)}&from={api.seal('pos', content)}"), 410, "compacted")


def test_a_watch_opens_while_the_shards_that_have_answered_split():
    node = ApiNode(2)
    node.router.held = []
    reply = watch(node)
    first, second = node.router.held
    node.router.held = None
    first()
    node.router.split(4)
    node.put(key_in(3), "1")
    second()
    node.put(key_in(4), "2")
    assert sorted(value for _, _, value in events_of(reply)) == ["1", "2"]


def test_history_that_a_child_has_compacted_is_reported():
    node = ApiNode(2, StoreLimits(history_revisions=2))
    position = closed(node, watch(node))
    split(node, 3)
    for _ in range(9):
        node.put(key_in(3))
    _, compacted, _ = watch(node, f"?from={position}").lines
    assert (compacted["type"], compacted["shard"]) == ("compacted", 3)


@pytest.mark.slow
def test_a_split_does_not_make_a_silent_shard_look_fresh():
    node = ApiNode(2)
    watch(node, f"?key={key_in(2)}")
    node.router.fail |= dict.fromkeys([0, 2], NoLeader("gone"))
    pass_time(node, FRESH_S + 1)
    split(node, 3)
    assert not node.watches.feeds[2].is_fresh
