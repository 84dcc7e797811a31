"""A standby shows whole cuts, refuses writes, and is promoted at its last whole cut."""

from random import Random
from unittest.mock import patch

import msgspec
import pytest
from msgspec.structs import replace

from kvstore.backup_format.changes import Leases, Position, Records, ShardPosition
from kvstore.base.runtime.promises import Promise
from kvstore.node.meta.records import MetaRecords
from kvstore.placement.hashing import ShardMap
from kvstore.rules.access import directory, tokens
from kvstore.store.etcd.space import PREFIX, lease_id
from kvstore.store.leases.ops import PLACEHOLDER_MS
from kvstore.store.queues.layout import Hold, Layout, Summary
from kvstore.store.standby import apply
from kvstore.store.standby.ops import DRAIN_GROUPED
from kvstore.store.standby.state import HOME_KEY
from kvstore.wire import peer
from tests.sim.clients.access_clients import bearer, hashes
from tests.sim.stages.bank import JSON, OPENING, Bank, incr, put
from tests.sim.stages.copied_standby import NAMES, all_at, copied, etcd, redis_row
from tests.sim.stages.redis_stages import NIL, OK, bulk
from tests.sim.stages.script import N1, N2, N3, Script
from tests.sim.stages.standby import (
    CHECKED,
    SOURCE_CLOCK_MS,
    SOURCE_ID,
    STEP_TIMEOUT_S,
    Mirror,
    Standby,
    cut,
    keys,
)


@pytest.mark.slow
def test_a_standby_serves_reads_and_refuses_writes_by_name_on_all_ports() -> None:
    standby = copied(nodes=3)
    standby.feed(Leases([[b"l", 60_000]]), keys(redis_row(b"r", b"v")), cut(2))
    standby.run(0.5)  # Until all nodes know of the standby, so that the requests ask for stale data.
    assert [standby.value(node, "k0") for node in (N1, N2, N3)] == ["1"] * 3
    for method, target, content in (
        ("PUT", "/v1/kv/k0", "2"),
        ("DELETE", "/v1/kv/k0", None),
        ("POST", "/v1/txn", {"then": [put(name, "2") for name in NAMES]}),
        ("POST", "/v1/leases", {"ttl": "10s"}),
        ("PUT", "/v1/leases/l/keepalive", None),
        ("DELETE", "/v1/leases/l", None),
        ("POST", "/v1/locks/a", {"ttl": "10s"}),
        ("POST", "/v1/backup", None),
    ):
        assert standby.json(method, target, content).get("code") == "read-only", f"{target} was not refused"
    assert "read-only standby" in etcd(standby, "Put", key=b"a").failure.text
    assert not etcd(standby, "Range", key=b"a").result().kvs
    assert standby.say(N2, "GET r") == bulk("v")
    assert standby.say(N2, "PUBSUB NUMPAT") == b":0\r\n"
    for command in ("SET r 2", "DEL absent", "BLPOP list 0", "PUBLISH a b"):
        assert standby.say(N2, command).startswith(b"-READONLY ")
    assert standby.listed() == dict.fromkeys(NAMES, "1")
    for target in ("/v1/cluster", "/v1/info"):
        assert standby.json("GET", target)["standby"]["cut_ms"] == cut(2).begun_ms
    standby.promote()
    assert standby.put(N2, "k0", "2").status == 200
    assert standby.say(N2, "SET r 2") == OK
    assert "standby" not in standby.json("GET", "/v1/cluster")
    standby.check()


def test_the_routes_call_a_standby_empty_until_it_has_its_first_copy() -> None:
    def is_empty(site: Standby) -> bool:
        return site.json("GET", "/v1/routes?writable=1")["empty"]

    new, used, standby = Standby(), Standby(), copied()
    assert is_empty(new)
    new.claim()
    used.put(N1, "k", "v")
    assert [is_empty(each) for each in (new, used, standby)] == [True, False, False]
    standby.promote()
    assert not is_empty(standby)


def test_rows_that_were_staged_but_not_committed_never_show() -> None:
    standby = copied()
    late = standby.stage(all_at("crashed"), cut(2))
    standby.claim()
    assert standby.step(late).get("reason") == "superseded", "an earlier epoch has committed"
    assert standby.claim()["cut_ms"] == cut(1).begun_ms, "an earlier epoch has changed the ledger"
    standby.feed(keys(("k0", "3")), cut(3))
    late = standby.stage(all_at("unfinished"), cut(4))
    assert standby.promote()["cut_ms"] == cut(3).begun_ms
    assert standby.step(late).get("reason") == standby.claim().get("reason") == "promoted", "a mirror writes"
    assert standby.listed() == dict.fromkeys(NAMES, "1") | {"k0": "3"}, "rows of no cut show"
    assert not list(standby.replica(N1).machine.engine.scan(b"g", b"h"))


@pytest.mark.slow
def test_an_interrupted_promotion_completes_a_cut_that_only_some_shards_have() -> None:
    standby = copied(nodes=3)
    home = standby.cluster.shard_map.shard_of(HOME_KEY)
    standby.lead(N1, home)
    standby.lead(N2, 1 - home)
    commit = standby.stage(all_at("2"), cut(2))
    standby.hold(
        lambda _, __, message: (
            isinstance(message, peer.ForwardWrite)
            and msgspec.msgpack.decode(message.command)[1][0] == DRAIN_GROUPED
        )
    )
    standby.begin_step(commit)
    standby.run(0.5)
    assert set(standby.listed().values()) == {"1", "2"}
    standby.send(N1, "POST", f"/v1/cluster/promote?after={CHECKED}")
    standby.run(0.5)
    standby.kill(N1)
    standby.mend()
    standby.start(N1)
    assert standby.promote()["cut_ms"] == standby.promote()["cut_ms"] == cut(2).begun_ms
    assert standby.listed() == dict.fromkeys(NAMES, "2"), "the promoted cluster has half a cut"
    standby.check()


def test_a_shard_refuses_reads_while_it_has_a_part_of_a_cut() -> None:
    standby = Standby(nodes=1)
    standby.claim()
    assert standby.get(N1, "k0").status == 503
    assert standby.promote()["reason"] == "no-cut"
    standby.feed(all_at("1"), cut(1))
    with patch.object(apply, "RECORDS_MAX", 5), patch("kvstore.service.backup.standby.WORK_S", 0.0):
        pending = standby.begin_step(standby.stage(all_at("2"), cut(2)))
        standby.run_until(lambda: pending.is_done, 1.0, "a part of the cut is drained")
        assert standby.get(N1, "k0").status == 503, "half a cut is read"
        standby.claim()
    assert standby.listed() == dict.fromkeys(NAMES, "2")


def test_a_new_full_copy_replaces_the_old_cut_only_once_it_is_whole() -> None:
    standby = copied()
    standby.feed(Leases([[b"old", 60_000]]), cut(2))
    standby.claim(is_full=True)
    commit = standby.stage(Leases([[b"new", 60_000]]), keys(("k0", "2"), ("other", "2")), cut(3))
    standby.split(4)
    assert standby.listed() == dict.fromkeys(NAMES, "1")
    with patch.object(apply, "RECORDS_MAX", 1):
        assert standby.step(commit) == {"done": True}
    assert standby.listed() == {"k0": "2", "other": "2"}
    assert [each["lease"] for each in standby.json("GET", "/v1/leases")["leases"]] == ["new"]
    standby.feed(Leases([[b"ended", 1]], is_reset=True), Leases([[b"last", 1]], is_reset=True), cut(4))
    assert [each["lease"] for each in standby.json("GET", "/v1/leases")["leases"]] == ["last"]


def test_no_watch_goes_on_through_a_full_copy_that_has_only_etcds_keys() -> None:
    standby = Standby(nodes=1, shards=1)
    standby.claim()
    standby.feed(cut(1))
    wanted = standby.replica(N1).machine.revision + 1
    standby.claim(is_full=True)
    standby.feed(keys([PREFIX + b"a", b"1", None, None, None, 90, 80, 3]), cut(2))
    assert standby.replica(N1).machine.compacted > wanted, "a watch misses a key"


@pytest.mark.slow
@patch("kvstore.store.etcd.apply.PART_CHANGES", 3)
@patch("kvstore.store.stream.rows.SLICE_WORK", 4)
def test_a_delete_that_is_logged_in_parts_reaches_the_standby_whole() -> None:
    source, standby = Standby(seed=1, nodes=1, shards=1), Standby(nodes=1, shards=1)
    mirror, everything = Mirror(source, standby, Random(0)), {"key": b"k", "range_end": b"l"}

    def counts_until(wanted: int) -> set[int]:
        counts: set[int] = set()
        while wanted not in counts:
            assert source.world.now < 60, f"the standby had {counts} keys"
            source.run(0.05)
            standby.run(0.05)
            mirror.poll()
            if mirror.cuts and not (call := etcd(standby, "Range", **everything)).failure:
                counts.add(call.result().count)
        return counts

    etcd(source, "Txn", success=[{"request_put": {"key": b"k%02d" % each}} for each in range(20)]).result()
    mirror.restart()
    counts_until(20)
    assert etcd(source, "DeleteRange", key=b"k01", range_end=b"l").result().deleted == 19
    assert counts_until(1) == {20, 1}


@pytest.mark.slow
def test_nothing_expires_until_the_promotion_and_then_leases_have_their_whole_time() -> None:
    standby = Standby(nodes=1, shards=2)
    standby.claim()
    leased = [[b"l%d" % number, b"v", None, b"lease-%d" % (number % 4), None] for number in range(12)]
    timed = [[name, b"v", None, None, SOURCE_CLOCK_MS + ms] for name, ms in ((b"due", 500), (b"later", 9000))]
    # lease-3 has ended at the source, whose deletion of its keys is not in the cut.
    granted = Leases([[b"lease-%d" % number, 2000] for number in range(3)])
    standby.feed(granted, keys(*leased, *timed, redis_row(b"r", b"v", 500)), cut(1))
    standby.run(4.0)
    assert standby.say(N1, "GET r") == NIL
    assert sum(standby.replica(N1, shard).machine.key_count for shard in (0, 1)) == 15, "the standby expires"
    with (
        patch("kvstore.service.backup.standby.WORK_S", 0.0),
        patch("kvstore.service.backup.standby.LEASES_MAX", 1),
        patch("kvstore.store.standby.queries.LEASES_MAX", 1),
        patch.object(apply, "RECORDS_MAX", 1),
    ):
        standby.promote()
    standby.run(1.5)
    assert set(standby.listed()) == {"later", *(f"l{number}" for number in range(12))}
    assert standby.ask(N1, "PUT", "/v1/leases/lease-0/keepalive").status == 200
    standby.run(1.5)
    assert set(standby.listed()) == {"later", "l0", "l4", "l8", "l3", "l7", "l11"}
    standby.run(PLACEHOLDER_MS / 1000 - 5)
    standby.ask(N1, "PUT", "/v1/leases/lease-3/keepalive")
    assert set(standby.listed()) == {"l3", "l7", "l11"}
    standby.run(3.0)
    assert standby.listed() == {}, "a placeholder was extended"


@pytest.mark.parametrize("highest", [100, 1 << 55])
def test_revisions_after_a_promotion_are_above_those_of_the_lost_lag(highest: int) -> None:
    standby = Standby(nodes=1, shards=2)
    standby.claim()
    lease = lease_id(7)
    standby.feed(Leases([[lease, 3000]]), keys([PREFIX + b"a", b"1", None, lease, None, 90, 80, 3]), cut(1))
    later = ([PREFIX + name, b"2", None, None, None, at, 85, 40] for name, at in ((b"b", 99), (b"c", 95)))
    standby.feed(keys(*later), cut(2, highest))
    a, b, c = etcd(standby, "Range", key=b"a", range_end=b"z").result().kvs
    assert (a.mod_revision, a.create_revision, a.version, a.lease) == (90, 80, 3, 7)
    assert (b.create_revision, b.version) == (85, 40)
    assert a.mod_revision < c.mod_revision < b.mod_revision
    standby.run(0.2)
    with patch.object(standby.process(N1).runtime, "wall_s", lambda: cut(2).time_ms / 1000 + 3600):
        standby.promote()
    reachable = highest + 3600 * 1_000_000
    assert etcd(standby, "Put", key=b"d").result().header.revision > reachable, "a revision is issued again"
    assert standby.json("POST", "/v1/locks/a", {"ttl": "10s"})["fence"] > reachable, "a fence is issued again"
    standby.run(4.0)
    assert not etcd(standby, "Range", key=b"a").result().kvs


def test_a_fence_after_a_promotion_is_above_those_of_the_lost_lag() -> None:
    standby = copied()
    standby.promote()
    reachable = int(standby.process(N1).runtime.wall_s()) << 20
    for target, more in (("locks/a", {}), ("locks/b", {"permits": 3}), ("elections/a", {"value": "me"})):
        fence = standby.json("POST", f"/v1/{target}", {"ttl": "10s", **more})["fence"]
        assert fence > reachable, "a fence is issued again"


def test_a_wrong_target_and_a_second_mirror_are_refused_by_name() -> None:
    standby = Standby(nodes=1, shards=2)
    assert standby.promote()["reason"] == "no-standby"
    assert standby.claim(source_id=standby.json("GET", "/v1/cluster")["id"])["reason"] == "same-cluster"
    standby.put(N1, "own", "1")
    assert standby.claim()["reason"] == "not-empty"
    assert standby.ask(N1, "DELETE", "/v1/kv/own").status == 200
    standby.claim()
    standby.feed(cut(1))
    assert standby.claim("two")["reason"] == "other-mirror"
    standby.run(apply.HOLD_MS / 1000 + 0.5)
    assert standby.claim("two", "6" * 32)["reason"] == "other-source"
    assert standby.claim("two")["cut_ms"] == cut(1).begun_ms


def test_a_write_that_overtakes_the_first_claim_leaves_the_cluster_writable() -> None:
    standby = Standby(nodes=1, shards=2)
    shard_of = standby.cluster.shard_map.shard_of
    standby.put(N1, next(name for name in NAMES if shard_of(name.encode()) != shard_of(HOME_KEY)), "1")
    with patch("kvstore.service.backup.standby._check_target"):
        assert standby.claim()["reason"] == "not-empty"
    standby.fill(N1, 12)


@pytest.mark.slow
def test_a_standby_that_has_lost_a_majority_needs_a_full_copy() -> None:
    standby = copied(nodes=3, shards=1)
    standby.kill(N2, N3)
    standby.run(5.0)
    for step in ("take", "settle", "open"):
        body = {"step": step, "dead": [N2, N3], "revision": 1 << 40}
        assert "code" not in (answer := standby.json("POST", "/v1/cluster/recover", body)), answer
    assert standby.put(N1, "k0", "2").status == 409
    assert "position" not in standby.claim()
    standby.feed(all_at("2"), cut(2))
    assert "position" in standby.claim()


def test_a_standby_follows_the_users_of_its_source_and_keeps_its_own() -> None:
    own, root, ann = (tokens.make(name, b"\x01", b"s" * 20) for name in ("own", "root", "ann"))
    standby = copied()
    standby.cluster.headers = bearer(own)
    standby.json("PUT", "/v1/auth", {"mode": "on", "admin": {"name": "own", "tokens": hashes(own)}})
    source = directory.EMPTY.with_admin("root", hashes(root)).with_role("reader", ["read k"])

    def statuses(users: directory.Directory, number: int) -> list[int]:
        standby.feed(Records([[b"access", directory.encode(users)]]), cut(number))
        return [standby.ask(N1, "GET", "/v1/kv/k0", b"", bearer(each)).status for each in (own, root, ann)]

    assert statuses(source.with_user("ann", ["reader"], hashes(ann)), 2) == [200, 200, 200]
    assert statuses(source, 3) == [200, 200, 401]
    namesake = tokens.make("own", b"\x02", b"s" * 20)
    assert statuses(source.with_admin("own", hashes(namesake)), 4) == [200, 200, 401]
    assert standby.ask(N1, "GET", "/v1/kv/k0", b"", bearer(namesake)).status == 200
    assert standby.promote()["cut_ms"] == cut(4).begun_ms


def test_the_source_does_not_open_a_standby_whose_nodes_need_authentication() -> None:
    root = tokens.make("root", b"\x01", b"s" * 20)
    standby, source = copied(), directory.EMPTY.with_admin("root", hashes(root))
    standby.cluster.headers = bearer(root)
    standby.feed(Records([[b"access", directory.encode(source.with_mode("on"))]]), cut(2))
    standby.cluster.config = replace(standby.cluster.config, insecure=False)
    standby.kill(N1)
    standby.restart(N1)
    standby.run(3.0)
    standby.feed(Records([[b"access", directory.encode(source)]]), cut(3))
    assert standby.json("GET", "/v1/auth")["mode"] == "on"


def test_a_standby_has_the_quotas_of_its_source_and_they_hold_after_the_promotion() -> None:
    standby = Standby(nodes=1, shards=2)
    standby.json("PUT", "/v1/quotas/own", {"prefix": "own/", "max_keys": 0})
    standby.claim()
    standby.feed(Records([]), cut(1))
    assert standby.json("GET", "/v1/quotas")["quotas"] == []
    assert not standby.process(N1).node.router.screen_write, "a quota holds that is not listed"
    standby.feed(Records([[b"quotas", b'{"k": {"prefix": "k", "max_keys": 3}}']]), cut(2))
    standby.feed(all_at("1"), cut(3))
    standby.promote()
    standby.run(0.5)
    [quota] = standby.json("GET", "/v1/quotas")["quotas"]
    assert (quota["name"], quota["used_keys"]) == ("k", len(NAMES))
    assert [standby.put(N1, key, "2").status for key in ("k0", "k-new", "own/1")] == [200, 507, 201]


def test_quotas_that_a_standby_cannot_read_are_refused_before_their_cut() -> None:
    standby = copied()
    [step] = standby.steps(Records([[b"quotas", b'{"q": {"of_a_later_release": 1}}']]), cut(2))
    assert "quotas cannot be read" in standby.step(step).get("detail", "")
    assert standby.promote()["cut_ms"] == cut(1).begun_ms


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=pytest.mark.soak if seed else pytest.mark.slow) for seed in range(12)]
)
def test_a_standby_that_is_promoted_at_a_random_moment_has_exactly_its_cut(seed: int) -> None:
    """Transfers go on while nodes of both clusters and the mirror are killed, and shards of both split."""
    rng, bank = Random(seed), Bank(seed)
    source, standby = bank.script, Standby(seed=seed + 100, shards=2)
    mirror = Mirror(source, standby, rng)
    transfers: list[tuple[int, int, float]] = []
    acked_ms: dict[int, float] = {}
    waiting = {}

    def run(seconds: float) -> None:
        for _ in range(round(seconds / 0.02)):
            if rng.random() < 0.3:
                giver, taker = rng.sample(range(3), 2)
                ops = [incr(bank.accounts[giver], -1), incr(bank.accounts[taker], 1)]
                at = rng.choice(sorted(source.cluster.processes))
                waiting[len(transfers)] = bank.send(at, [*ops, put(f"t{len(transfers)}", "")])
                transfers.append((giver, taker, source.world.now * 1000))
            source.run(0.02)
            standby.run(0.02)
            mirror.poll()
            for number in [number for number, pending in waiting.items() if pending.is_done]:
                if waiting.pop(number).status == 200:
                    acked_ms[number] = source.world.now * 1000

    def kill_a_node(script: Script) -> None:
        script.cut_power(name := rng.choice((N1, N2, N3)))
        run(rng.uniform(0.1, 1.0))
        script.restart(name)

    quota = msgspec.json.encode({"prefix": "t", "max_keys": 10_000})
    assert source.ask(N1, "PUT", "/v1/quotas/receipts", quota, JSON).status == 200
    run(0.5)
    mirror.restart()
    run(1.5)
    source.set_cluster(shards=8)
    standby.set_cluster(shards=4)
    faults = [lambda: kill_a_node(source), lambda: kill_a_node(standby), mirror.restart]
    for fault in rng.sample(faults, 3):
        run(rng.uniform(0.0, 1.0))
        fault()
    # A step may have gone to a node that was killed, and a delayed one may renew the earlier mirror's hold.
    healed_ms = source.world.now * 1000
    limit_ms = healed_ms + STEP_TIMEOUT_S * 1000 + 2 * apply.HOLD_MS
    while max(mirror.cuts) < healed_ms:
        assert source.world.now * 1000 < limit_ms, "the mirror did not resume"
        run(0.1)
    run(rng.uniform(1.0, 3.0))
    standby.send(N2, "POST", f"/v1/cluster/promote?after={CHECKED}")
    standby.run(rng.uniform(0.0, 0.02))
    standby.kill(N2)
    run(3.0)
    last = mirror.cuts[standby.promote()["cut_ms"]]
    run(1.5)
    assert last.begun_ms >= healed_ms, "the standby has no cut from after the faults"
    if not mirror.is_refused:
        run(STEP_TIMEOUT_S)  # Its last step went to the node that was killed.
    assert mirror.is_refused
    assert source.cluster.shard_map.sealed
    found = standby.listed()
    present = {number for number in range(len(transfers)) if f"t{number}" in found}
    assert present >= {number for number, at_ms in acked_ms.items() if at_ms < last.begun_ms}
    assert all(transfers[number][2] <= last.time_ms for number in present)
    assert [int(found[account]) for account in bank.accounts] == [
        OPENING + sum((transfers[each][1] == at) - (transfers[each][0] == at) for each in present)
        for at in range(3)
    ]
    assert [each["used_keys"] for each in standby.json("GET", "/v1/quotas")["quotas"]] == [len(present)]
    standby.check()


def queue_rows(name: bytes, clock_ms: int) -> list[list]:
    """Item 1 has 1 s left of a hold of 4 s, item 2 is delayed for 2 s, and the hold of item 3 is past its
    stored deadline, which an outage may have extended."""
    queue = Layout(name)
    rows = {queue.summary: msgspec.json.encode(Summary(4, 4, 3, clock_ms - 1))}
    for item_id, secret, left_ms in ((1, bytes(12), 1000), (2, b"", 2000), (3, bytes(12), -1)):
        rows[queue.item(item_id)] = b"%d" % item_id
        rows[queue.hold(item_id)] = msgspec.json.encode(Hold(secret, 1, 4000, clock_ms + left_ms))
        rows[queue.due(clock_ms + left_ms, item_id)] = b""
    return [[key, value, None, None, None] for key, value in rows.items()]


@pytest.mark.slow
def test_holds_and_delays_of_queues_stand_still_until_the_promotion_whatever_the_clocks() -> None:
    standby, shard_of = Standby(nodes=1, shards=1), ShardMap(2).shard_of
    clocks = (SOURCE_CLOCK_MS, 90 * SOURCE_CLOCK_MS)
    names = [next(n for n in NAMES if shard_of(Layout(n.encode()).summary) == shard) for shard in (0, 1)]
    position = Position(SOURCE_ID, tuple(ShardPosition(shard, 9, clocks[shard]) for shard in (0, 1)))
    standby.claim()
    rows = (keys(*queue_rows(name.encode(), clock)) for name, clock in zip(names, clocks, strict=True))
    standby.feed(*rows, replace(cut(1), position=position))
    standby.run(3.0)

    def held() -> list[int]:
        return [standby.json("GET", f"/v1/queues/{name}")["held"] for name in names]

    assert held() == [2, 2]
    with patch.object(apply, "RECORDS_MAX", 1), patch("kvstore.service.backup.standby.WORK_S", 0.0):
        standby.promote()
    standby.promote()
    standby.run(1.5)
    assert held() == [3, 3], "a hold ends early"
    standby.run(1.5)
    assert held() == [2, 2]
    for item_id, status in ((1, 200), (2, 404), (3, 200)):
        assert standby.ask(N1, "POST", f"/v1/queues/{names[0]}/{item_id}-{'0' * 24}/ack").status == status
    standby.run(1.5)
    taken = [standby.json("POST", f"/v1/queues/{names[1]}/take?wait=0s")["id"] for _ in range(3)]
    assert (taken, held()) == ([2, 1, 3], [0, 3])
    standby.check()


@pytest.mark.slow
def test_delayed_puts_and_dead_letters_are_mirrored_and_work_after_the_promotion() -> None:
    source, standby, path = Script(nodes=1), Standby(seed=100, nodes=1, shards=2), "/v1/queues/mail"
    source.start()
    source.ask(N1, "POST", f"{path}/items", b"failing")
    token = msgspec.json.decode(source.ask(N1, "POST", f"{path}/take?max_deliveries=1").body)["token"]
    mirror = Mirror(source, standby, Random(0))
    mirror.restart()
    for target, body in (("items?delay=10s", b"late"), (f"{token}/release?error=bounced", b"")):
        assert source.ask(N1, "POST", f"{path}/{target}", body).status < 300
        for _ in range(150):
            source.run(0.02)
            standby.run(0.02)
            mirror.poll()
    standby.promote()
    standby.run(3.0)
    assert standby.ask(N1, "POST", f"{path}/take").status == 204
    assert [each["error"] for each in standby.json("GET", f"{path}/dead")["items"]] == ["bounced"]
    assert standby.json("POST", f"{path}/retry") == {"retried": 1}
    standby.run(3.0)
    assert [standby.json("POST", f"{path}/take")["value"] for _ in range(2)] == ["failing", "late"]
    standby.check()


def test_a_delayed_step_does_not_bring_back_older_quotas() -> None:
    standby, gate, write = copied(), Promise(), MetaRecords.replace

    async def delayed(*arguments, **options):
        await gate
        return await write(*arguments, **options)

    [old] = standby.steps(Records([[b"quotas", b'{"old": {"prefix": "k", "max_keys": 3}}']]), cut(2))
    with patch.object(MetaRecords, "replace", delayed):
        pending = standby.begin_step(old)
        standby.run(0.2)
    assert standby.step(old) == {"done": True}
    standby.feed(Records([]), cut(3))
    gate.resolve(None)
    standby.run_until(lambda: pending.is_done, 2.0, "the delayed step ends")
    assert standby.json("GET", "/v1/quotas")["quotas"] == []
