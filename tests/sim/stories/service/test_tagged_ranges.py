"""A scan, count or delete of a range within one hash tag needs only the shard of that tag."""

from itertools import count
from urllib.parse import urlencode

import msgspec
import pytest

from kvstore import levels
from kvstore.base.encoding import api
from kvstore.placement import token_of
from kvstore.service.keys import scans
from kvstore.service.keys.scans import RUNNING_MAX
from tests.sim.stages import split_stages
from tests.sim.stages.script import N1, N2, N3, Script
from tests.sim.stages.split_stages import CHILDREN
from tests.sim.stages.watch_stream import Stream


def prefix_in(script, shard):
    prefixes = (f"customer/{{{number}}}/" for number in count())
    shard_map = script.cluster.shard_map
    first, last = (int(each, 16) for each in shard_map.range_of(shard))
    return next(each for each in prefixes if first <= token_of(each.encode()) <= last)


def ask(script, at, method="GET", headers=None, **query):
    response = script.ask(at, method, f"/v1/kv?{urlencode(query, doseq=True)}", b"", headers)
    return response.status, msgspec.json.decode(response.body)


def page(script, at, **query):
    status, found = ask(script, at, **query)
    assert status == 200, found
    return found


def values(*pages):
    return [item["value"] for each in pages for item in each["items"]]


def is_narrow(found):
    return isinstance(api.unseal("pos", found["pos"])[0], dict)


def watched(script, at, found, **query):
    stream = Stream(script, at, "?" + urlencode({**query, "from": found["pos"]}, doseq=True))
    script.run(0.3)
    return stream.values


def started(**how):
    script = Script(**how)
    script.start()
    script.run(1.0)
    return script


def with_other_shards_down():
    """Returns a prefix with three keys, whose only replica is on n2. n3 is down."""
    script = started(shards=4, replication=1)
    assert N3 in map(script.leader, range(4))
    prefix = prefix_in(script, next(shard for shard in range(4) if script.leader(shard) == N2))
    script.fill(N1, 3, prefix)
    script.kill(N3)
    return script, prefix


# ---- while other shards are down -------------------------------------------------------------------


@pytest.mark.parametrize("consistency", ["linearizable", "stale"])
def test_scans_and_counts_work_at_any_node_with_or_without_bounds(consistency):
    script, prefix = with_other_shards_down()
    for bounds, expected in [
        ({"prefix": prefix}, ["v0", "v1", "v2"]),
        ({"prefix": prefix[:-1], "order": "desc"}, ["v2", "v1", "v0"]),
        ({"prefix": prefix, "start": f"{prefix}1"}, ["v1", "v2"]),
        ({"prefix": prefix, "start": "a", "end": f"{prefix}1"}, ["v0"]),
        ({"start": f"{prefix}1", "end": f"{prefix}2"}, ["v1"]),
        ({"prefix": prefix, "start": "z"}, []),
    ]:
        query = {**bounds, "consistency": consistency}
        pages = [page(script, N1, **query, limit=1)]
        while pages[-1]["next"]:
            pages.append(page(script, (N1, N2)[len(pages) % 2], **query, limit=1, cursor=pages[-1]["next"]))
        assert values(*pages) == expected, bounds
        assert page(script, N1, **query, count_only=1)["count"] == len(expected), bounds


def test_a_delete_is_counted_confirmed_and_applied_once():
    script, prefix = with_other_shards_down()
    status, refusal = ask(script, N1, "DELETE", prefix=prefix)
    assert (status, refusal["code"], refusal["count"]) == (400, "confirm-required", 3)
    assert ask(script, N1, "DELETE", prefix=prefix, end=f"{prefix}1", confirm=1) == (200, {"deleted": 1})
    once = {"Idempotency-Key": '"once"'}
    assert ask(script, N1, "DELETE", once, prefix=prefix, confirm="*") == (200, {"deleted": 2})
    script.put(N1, f"{prefix}new", "kept")
    assert ask(script, N2, "DELETE", once, prefix=prefix, confirm="*") == (200, {"deleted": 2})
    assert values(page(script, N1, prefix=prefix)) == ["kept"]


def test_a_watch_goes_on_from_the_position_of_a_scan():
    script, prefix = with_other_shards_down()
    found = page(script, N1, prefix=prefix)
    script.put(N1, f"{prefix}0", "new")
    for query in {"prefix": prefix}, {"key": f"{prefix}0"}, {"key": [f"{prefix}0", f"{prefix}1"]}:
        assert watched(script, N1, found, **query) == ["new"]


def test_a_scan_does_not_wait_behind_those_of_shards_that_are_down():
    script = started(shards=4, replication=1)
    prefixes = {script.leader(shard): prefix_in(script, shard) for shard in range(4)}
    script.kill(N3)
    for prefix in ("customer/", prefixes[N3]) * RUNNING_MAX:
        script.send(N1, "GET", f"/v1/kv?prefix={prefix}")
    pending = script.send(N1, "GET", f"/v1/kv?prefix={prefixes[N2]}")
    script.run(0.2)
    assert pending.status == 200


# ---- what stays wide -------------------------------------------------------------------------------


def test_a_range_that_can_hold_several_tags_is_read_from_all_shards():
    script = started(shards=4)
    keys = [f"a{{}}{{{number}}}" for number in range(8)]
    for key in keys:
        script.put(N1, key, "v")
    for query in {"prefix": "a{"}, {"prefix": "a{}"}, {"prefix": "a{}{"}, {"start": keys[0], "end": "b"}:
        assert page(script, N1, **query)["count"] == len(keys), query
    assert is_narrow(page(script, N1, prefix=keys[0]))
    assert ask(script, N1, "DELETE", start=keys[0], end=keys[-1], confirm=7) == (200, {"deleted": 7})


def test_scans_of_single_keys_have_a_position_in_every_shard():
    script = started(shards=4)
    for query in {"start": "{t}a", "end": "{t}a\0"}, {"key": "{t}a"}, {"key": ["{t}a", "{t}b"]}:
        assert api.unseal("pos", page(script, N1, **query)["pos"]) == [0] * 4, query


def test_a_scan_goes_on_as_it_began_whichever_level_a_node_knows_of(monkeypatch):
    script = started(shards=4)
    script.fill(N1, 2, "{t}")
    unaware = property(lambda router: levels.OLDEST if router is script.process(N3).node.router else 10)
    monkeypatch.setattr(type(script.process(N3).node.router), "level", unaware)
    for first_at, second_at in (N1, N3), (N3, N1):
        first = page(script, first_at, prefix="{t}", limit=1)
        second = page(script, second_at, cursor=first["next"])
        assert (values(first, second), second["pos"]) == (["v0", "v1"], first["pos"])
        assert is_narrow(first) == (first_at == N1)
        assert watched(script, second_at, first, prefix="{t}") == []


def test_a_narrow_cursor_of_another_shard_or_range_is_refused():
    script = started(shards=4)
    script.fill(N1, 2, "{t}")
    cursor = scans.Cursor.unsealed(page(script, N1, prefix="{t}", limit=1)["next"])
    restored = msgspec.structs.replace(cursor, shard=(cursor.shard + 1) % 4)
    assert ask(script, N1, cursor=restored.sealed())[0] == 410
    forged = msgspec.structs.replace(cursor, keys=scans.KeyRange.of())
    assert ask(script, N1, cursor=forged.sealed())[0] == 400


# ---- splits ----------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("child", CHILDREN)
def test_cursors_positions_and_retries_outlive_a_split(child):
    script, once = started(), {"Idempotency-Key": '"once"'}
    prefix = prefix_in(script, child)
    script.fill(N1, 3, prefix)
    first = page(script, N1, prefix=prefix, limit=1)
    assert ask(script, N1, "DELETE", once, prefix=prefix, confirm="*") == (200, {"deleted": 3})
    script.split(2)
    script.put(N1, f"{prefix}1", "new")
    assert ask(script, N2, "DELETE", once, prefix=prefix, confirm="*") == (200, {"deleted": 3})
    second = page(script, N2, cursor=first["next"], limit=1)
    assert values(first, second, page(script, N3, cursor=second["next"])) == ["v0", "v1", "v2"]
    for each in first, second:
        assert watched(script, N3, each, prefix=prefix) == [None, None, None, "new"]
    script.check()


@pytest.mark.slow
@pytest.mark.parametrize("child", CHILDREN)
def test_requests_that_meet_the_seal_go_on_in_the_child_of_their_tag(child):
    script = started()
    script.lead(N1)
    prefix = prefix_in(script, child)
    script.fill(N1, 3, f"{prefix}kept")
    script.fill(N1, 2, f"{prefix}gone")
    split_stages.copy_ahead(script)
    split_stages.seal(script)
    delete = script.send(N2, "DELETE", f"/v1/kv?prefix={prefix}gone&confirm=*")
    script.wait_for_seal()
    assert not script.process(N2).node.router.shard_map.sealed
    found = page(script, N2, prefix=f"{prefix}kept")
    assert (values(found), [*api.unseal("pos", found["pos"])[0]]) == (["v0", "v1", "v2"], [child])
    script.run_until(lambda: delete.is_done, 7.0, "the delete is answered")
    assert msgspec.json.decode(delete.response.body) == {"deleted": 2}
    script.check()


@pytest.mark.slow
@pytest.mark.parametrize("consistency", ["linearizable", "stale"])
def test_a_cursor_of_a_child_works_at_a_node_that_has_not_heard_of_the_seal(consistency):
    script = started()
    script.lead(N1)
    prefix = prefix_in(script, split_stages.HIGH)
    script.set_cluster(shards=2)
    script.wait_for_seal()
    deaf = next(name for name in (N3, N2) if not script.process(name).node.router.shard_map.sealed)
    script.part(deaf)
    script.fill(N1, 2, prefix)
    cursor = page(script, N1, prefix=prefix, limit=1)["next"]
    pending = script.send(deaf, "GET", f"/v1/kv?cursor={cursor}&consistency={consistency}")
    script.run(0.05)
    script.mend()
    script.run_until(lambda: pending.is_done, 7.0, "the page is answered")
    assert values(msgspec.json.decode(pending.response.body)) == ["v1"]
