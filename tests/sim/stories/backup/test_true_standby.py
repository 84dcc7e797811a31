"""A standby shows what its source showed: leases, versions, whole transactions, access and Redis' keys."""

from random import Random
from unittest.mock import patch

import msgspec
import pytest

from kvstore.backup_format.changes import Records
from kvstore.rules.access import directory, tokens
from kvstore.store.etcd.space import PREFIX, lease_id
from kvstore.store.leases.ops import PLACEHOLDER_MS
from kvstore.store.redis.space import FLUSHING, prefix_of
from kvstore.store.standby import apply
from tests.sim.clients.access_clients import bearer, hashes
from tests.sim.clients.stream_clients import PACKED
from tests.sim.stages.copied_standby import copied, etcd, redis_row
from tests.sim.stages.redis_stages import NIL, OK
from tests.sim.stages.script import N1
from tests.sim.stages.standby import Mirror, Standby, content_of, cut, keys

ROOT = tokens.make("root", b"\x01", b"s" * 20)
USERS = directory.EMPTY.with_admin("root", hashes(ROOT))


def catch_up(source: Standby, standby: Standby) -> None:
    """Mirrors all changes since the last call as one cut."""
    mirror, mark = Mirror(source, standby, Random(0)), str(source.world.now)
    source.put(N1, "mark", mark)
    mirror.restart()
    while standby.get(N1, "mark").body != mark.encode():
        assert source.world.now < 60, "the mirror is stuck"
        source.run(0.05)
        standby.run(0.05)
        mirror.poll()
    mirror.kill()


def etcd_history(cluster: Standby, first: int) -> list[list[tuple]]:
    """The different states of etcd's keys from a revision on."""
    states: list[list[tuple]] = []
    for revision in range(first, cluster.replica(N1).machine.revision + 1):
        found = etcd(cluster, "Range", key=b"a", range_end=b"z", revision=revision).result().kvs
        state = [(each.key, each.value, each.create_revision, each.version) for each in found]
        if state not in states[-1:]:
            states.append(state)
    return states


@pytest.mark.slow
@pytest.mark.parametrize("page_rows", [3, 4, 1000])
def test_etcds_keys_pass_through_the_states_of_the_source(page_rows: int) -> None:
    source, standby = clusters = Standby(seed=1, nodes=1, shards=1), Standby(nodes=1, shards=1)
    catch_up(*clusters)
    firsts = [each.replica(N1).machine.revision for each in clusters]
    for puts, deletes in (("ab", ""), ("a", ""), ("cd", "b"), ("b", "ac"), ("ab", "")):
        ops = [{"request_put": {"key": key.encode(), "value": puts.encode()}} for key in puts]
        ops += [{"request_delete_range": {"key": key.encode()}} for key in deletes]
        etcd(source, "Txn", success=ops).result()
    with patch.object(apply, "RECORDS_MAX", page_rows):
        catch_up(*clusters)
    assert len(wanted := etcd_history(source, firsts[0])) == 6
    assert etcd_history(standby, firsts[1]) == wanted, "a revision shows half a transaction"


def test_other_keys_of_a_cut_share_a_revision_even_if_one_comes_twice() -> None:
    standby = copied(shards=1)
    before = standby.replica(N1).machine.revision
    standby.feed(keys(("k0", "2"), ("k1", "2")), keys(("k0", "3"), ("k2", None)), cut(2))
    assert standby.replica(N1).machine.revision == before + 1
    found = [standby.ask(N1, "GET", f"/v1/kv/k0?revision={before + step}").body for step in (0, 1)]
    assert found == [b"1", b"3"]


def test_one_op_moves_a_bounded_size_into_the_history() -> None:
    standby = copied(shards=1)
    standby.feed(keys(*((name, "v" * 1000) for name in "abcdef")), cut(2))
    before = standby.replica(N1).machine.revision
    with patch.object(apply, "BYTES_MAX", 2000):
        standby.feed(keys(*((name, None) for name in "abcdef")), cut(3))
    assert standby.replica(N1).machine.revision == before + 3
    assert standby.listed().keys().isdisjoint("abcdef")


@pytest.mark.slow
def test_versions_survive_the_full_copy_the_stream_and_the_promotion() -> None:
    source, standby = clusters = Standby(seed=1, nodes=1, shards=2), Standby(nodes=1, shards=1)
    for key in ("copied", "changed", "created-again") * 3:
        source.put(N1, key, "v")
    catch_up(*clusters)
    source.ask(N1, "DELETE", "/v1/kv/created-again")
    for key in ("changed", "created-again", "new") * 2:
        source.put(N1, key, "w")
    catch_up(*clusters)
    standby.promote()
    wanted, found = (
        [item | {"revision": 0, "shard": 0} for item in each.json("GET", "/v1/kv")["items"]]
        for each in clusters
    )
    assert found == wanted
    assert [item["version"] for item in found] == [5, 3, 2, 2, 2]


@patch("kvstore.store.stream.queries.PAGE_LEASES", 2)
def test_leases_are_listed_and_followed_as_of_their_cut() -> None:
    source = Standby(nodes=1, shards=1)
    source.cluster.headers = bearer(ROOT)
    source.json("PUT", "/v1/auth", {"mode": "on", "admin": {"name": "root", "tokens": hashes(ROOT)}})
    own = {"cluster_id": source.json("GET", "/v1/cluster")["id"]}

    def mark_after(revoked: str, granted: str, ttl: str) -> int:
        for name in revoked:
            source.json("DELETE", f"/v1/leases/{name}")
        for name in granted:
            source.json("POST", "/v1/leases", {"id": name, "ttl": ttl})
        return source.json("POST", "/v1/changes", own)["shards"][0]["lease_mark"]

    def leases(**fields) -> list:
        page = content_of(
            source.ask(N1, "POST", "/v1/changes/0/leases", msgspec.json.encode(own | fields), PACKED)
        )
        return page["items"] + (leases(**fields | {"after": page["next"]}) if "next" in page else [])

    first, second = mark_after("", "bdefg", "90s"), mark_after("bdg", "acd", "80s")
    mark_after("ac", "h", "70s")
    assert leases(at=first) == [[name.encode(), 90_000, b"root"] for name in "bdefg"]
    assert leases(since=first, at=second) == [[name.encode(), 80_000, b"root"] for name in "acd"]


@pytest.mark.slow
def test_one_of_etcds_keys_outlives_a_promotion_without_its_lease_but_not_for_ever() -> None:
    standby = copied(shards=1)
    standby.feed(keys([PREFIX + b"a", b"1", None, lease_id(7), None, 90, 80, 3]), cut(2))
    standby.promote()
    standby.run(PLACEHOLDER_MS / 1000 - 2)
    assert [each.lease for each in etcd(standby, "Range", key=b"a").result().kvs] == [7]
    standby.run(4.0)
    assert not etcd(standby, "Range", key=b"a").result().kvs


@pytest.mark.slow
def test_a_standby_takes_the_stricter_of_its_own_mode_and_its_sources() -> None:
    standby = copied()
    standby.cluster.headers = bearer(ROOT)

    def source_sets(mode: str) -> str:
        standby.feed(Records([[b"access", directory.encode(USERS.with_mode(mode))]]), cut(2))
        return standby.json("GET", "/v1/auth")["mode"]

    def admin_sets(mode: str) -> str:
        return standby.json("PUT", "/v1/auth", {"mode": mode})["mode"]

    assert [source_sets("on"), source_sets("off"), source_sets("on")] == ["on", "off", "on"]
    assert [admin_sets("on"), source_sets("off"), source_sets("on")] == ["on", "on", "on"]
    assert [admin_sets("observe"), source_sets("off"), source_sets("on")] == ["on", "observe", "on"]
    standby.promote()
    assert admin_sets("off") == "off"


def test_a_mode_that_was_stored_without_its_origin_is_the_standbys_own() -> None:
    stored = directory.decode(b'{"mode":"on","mirrored":{"mark":"AA==","users":[],"roles":[],"tokens":[]}}')
    assert stored.following(USERS, b"1").following(USERS, b"2").mode == "on"


def test_a_database_that_is_being_flushed_is_empty_without_the_mirror() -> None:
    standby = copied()
    standby.feed(keys(redis_row(b"r", b"v"), [prefix_of(0) + FLUSHING, b"", None, None, None]), cut(2))
    answers = [standby.say(N1, each) for each in ("GET r", "DBSIZE", "KEYS *", "RANDOMKEY")]
    assert answers == [NIL, b":0\r\n", b"*0\r\n", NIL]
    assert standby.say(N1, "SET r 2").startswith(b"-READONLY ")
    standby.promote()
    assert [standby.say(N1, each) for each in ("SET new 1", "GET r")] == [OK, NIL]
