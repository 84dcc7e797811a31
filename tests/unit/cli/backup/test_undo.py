"""`backup restore` with --redis, --etcd and the deadlines of keys."""

import json
import time

import pytest

from kvstore.backup import scratch
from kvstore.backup.undo import redis_keys, reverting
from kvstore.client import Client
from tests.support.live_cluster import problem
from tests.unit.cli.backup.ports import etcd_of, redis_of

WORDS = [f"{number:0100}" for number in range(40)]


@pytest.fixture
def redis(cluster, monkeypatch):
    monkeypatch.setattr(redis_keys, "MEMBERS_MAX", 30)
    return redis_of(cluster)


@pytest.fixture
def save(run, tmp_path):
    return lambda: run("backup", "create", str(tmp_path))


@pytest.fixture
def undo(run, tmp_path):
    def restore(*options, code=0):
        done = run("backup", "restore", str(tmp_path), "-o", "json", *options)
        assert done.exit_code == code, done.stderr
        return {kind: n for kind, n in json.loads(done.stdout or "{}").items() if n and kind != "moment"}

    return restore


def record_count(run, cluster, directory, *options):
    """Counts what is left after the deletions in the background."""
    cluster.advance(3)
    return json.loads(run(*options, "backup", "create", str(directory), "-o", "json").stdout)["keys"]


def test_every_type_comes_back_after_a_flush_and_the_audit_log_tells_of_both(run, cluster, redis, save, undo):
    redis("SELECT 3", ["SET", b"", b"\xff"], "SET t v EX 90000", ["HSET", "h", *WORDS], ["SADD", "s", *WORDS])
    redis(["RPUSH", "l", *WORDS], ["ZADD", "z", *WORDS], *(f"XADD x * f {word}" for word in WORDS))
    redis("XGROUP CREATE x g 0", "XREADGROUP GROUP g ann COUNT 3 STREAMS x >")
    reads = (["GET", ""], "HGETALL h", "SMEMBERS s", "LRANGE l 0 -1", "ZRANGE z 0 -1 WITHSCORES")
    reads += ("XRANGE x - +", "XPENDING x g", "DBSIZE")
    before = redis(*reads)
    save()
    redis("FLUSHDB")
    undo("--redis", "3", code=2)
    assert undo("--redis", "3", "--yes") == {"created": 7}
    cluster.advance(2)
    assert (redis(*reads), 80_000 < redis("TTL t")[0] < 91_000) == (before, True)
    assert undo("--redis", "3", "--prefix", "s") == {"same": 1}
    shown = run("audit", "redis", "-o", "table").stdout
    assert ("redis flushdb database=3" in shown, "undo space=redis3" in shown) == (True, True)


@pytest.mark.slow
def test_a_redis_key_is_replaced_whole_and_only_below_the_prefix(redis, save, undo, monkeypatch):
    redis("HSET u:h a 1", "HSET u:value a 1", "RPUSH u:type a", "SET u:old v EX 5000", "SET other then")
    save()
    redis("HSET u:h b 2", "HSET u:value a 2", "MSET u:type v u:new v other now", "DEL u:old")
    monkeypatch.setattr(reverting, "_now_s", lambda: time.time() + 9000)
    done = undo("--redis", "0", "--prefix", "u:", "--delete-new", "--yes")
    assert done == {"overwritten": 3, "deleted": 1, "expired": 1}
    found = redis("HKEYS u:h", "HGET u:value a", "LPOP u:type", "EXISTS u:new u:old", "GET other")
    assert found == [[b"a"], b"1", b"a", 0, b"now"]


@pytest.mark.slow
def test_redis_keys_that_change_after_the_preview_are_left_alone(redis, save, undo, monkeypatch):
    redis(["SADD", "large", *WORDS], "HSET h a 1")
    save()
    redis("DEL large", "HSET h a 2", "SET new 2")
    later = ("SET large 3", "HSET h a 3", "SET new 3")
    monkeypatch.setattr("kvstore.cli.backup.prefix._confirm", lambda count: redis(*later))
    assert undo("--redis", "0", "--delete-new", code=4) == {"raced": 3}
    assert redis("GET large", "HGET h a", "GET new", "DBSIZE") == [b"3", b"3", b"3", 3]


@pytest.mark.slow
def test_an_interrupted_large_key_is_not_seen_and_leaves_nothing(
    run, cluster, redis, save, undo, tmp_path_factory
):
    redis(["SADD", "large", *WORDS])
    save()
    redis("SET large now")
    cluster.before = lambda seen: problem(403, "denied") if b"part\x02" in seen.body else None
    undo("--redis", "0", "--yes", code=5)
    assert redis("GET large", "DBSIZE") == [b"now", 2]
    assert redis(["PEXPIRE", *redis("KEYS kvstore:undo:*")[0], 1, "XX"]) == [1], "it has a deadline"
    assert record_count(run, cluster, tmp_path_factory.mktemp("after")) == 2, "the key, and the last id"


@pytest.mark.slow
@pytest.mark.parametrize("is_flushed", [False, True])
def test_parts_may_be_repeated_but_not_lost(redis, save, undo, monkeypatch, is_flushed):
    redis(["SADD", "large", *WORDS])
    save()
    redis("DEL large")
    send, sent = redis_keys.send_changes, []

    def meddle(client, route, changes, **options):
        sent.extend(changes)
        if changes and changes[0].value:
            redis("FLUSHDB" if is_flushed else "PING")
            send(client, route, sent[:1], **options)
        return send(client, route, changes, **options)

    monkeypatch.setattr(redis_keys, "send_changes", meddle)
    undo("--redis", "0", "--yes", code=4 * is_flushed)
    members, count = redis("SMEMBERS large", "DBSIZE")
    assert (len(members), count) == ((0, 0) if is_flushed else (len(WORDS), 1))


@pytest.mark.slow
def test_the_farthest_deadline_is_restored_once(redis, save, undo):
    redis(f"SET far v PXAT {(1 << 63) - 1}")
    save()
    redis("DEL far")
    assert [undo("--redis", "0", "--yes") for _ in range(2)] == [{"created": 1}, {"same": 1}]
    assert redis("PTTL far")[0] > 1 << 61


def test_a_key_that_outlives_its_old_deadline_is_warned_of(run, redis, save, tmp_path, monkeypatch):
    redis("SET gone v EX 5000", "SET session v EX 5000")
    save()
    redis("DEL gone", "PERSIST session")
    monkeypatch.setattr(reverting, "_now_s", lambda: time.time() + 9000)
    said = run("backup", "restore", str(tmp_path), "--redis", "0", "--delete-new", "--yes", "--quiet").stderr
    assert "1 key(s) would have expired, but were written since, and stay as they are: session" in said
    assert redis("TTL session") == [-1]


def test_records_that_await_their_deletion_are_not_brought_back():
    with scratch.database("") as tables:
        records, id_ = redis_keys._Records(tables, "records", b""), bytes(8)
        for key in (b"k123456x", b"m%bg1" % id_, b"m%bg2" % id_, b"g%bg1" % id_):
            records.add(key, b"\5" + id_, None)
        [(_, header, _)] = records.keys(b"")
        assert [key for key, _ in records.members_of(header)] == [b"mg2"]
        records.add(b"f", b"", None)
        assert list(records.keys(b"")) == []


@pytest.mark.slow
def test_clients_and_scripts_do_not_know_the_internal_command(redis):
    replies = redis("UNDO x", "EVAL return(redis.call('undo','x')) 0")
    assert [reply[:12].lower() for reply in replies] == ["-err unknown"] * 2


def test_etcds_keys_get_new_revisions_and_their_living_leases(cluster, save, undo, monkeypatch):
    etcd = etcd_of(cluster)
    for lease in (-7, 8):
        etcd("LeaseGrant", ID=lease, TTL=9000)
    for key, lease in {b"/a": 0, b"/a/alive": -7, b"/a/ended": 8, b"/a/changed": 0, b"/a/raced": 0}.items():
        etcd("Put", key=key, value=b"then", lease=lease)
    save()
    etcd("DeleteRange", key=b"/", range_end=b"0")
    etcd("LeaseRevoke", ID=8)
    for key in (b"/a/changed", b"/a/new", b"/b"):
        revision = etcd("Put", key=key, value=b"now").header.revision
    monkeypatch.setattr("kvstore.cli.backup.prefix._confirm", lambda count: etcd("Put", key=b"/a/raced"))
    done = undo("--etcd", "--prefix", "/a", "--delete-new", code=4)
    assert done == {"created": 2, "overwritten": 1, "deleted": 1, "lease_ended": 1, "raced": 1}
    found = etcd("Range", key=b"/", range_end=b"0").kvs
    assert [(it.key, it.value, it.lease, it.mod_revision > revision) for it in found] == [
        (b"/a", b"then", 0, True),
        (b"/a/alive", b"then", -7, True),
        (b"/a/changed", b"then", 0, True),
        (b"/a/raced", b"", 0, True),
        (b"/b", b"now", 0, False),
    ]
    assert undo("--etcd", "--prefix", "/a/alive") == {"same": 1}


@pytest.mark.slow
def test_quotas_hold_on_both_ports(run, cluster, redis, save, undo, monkeypatch):
    monkeypatch.setattr("kvstore.node.meta.access.IN_FORCE_S", 0.06)
    etcd = etcd_of(cluster)
    redis("MSET a 1 b 2")
    etcd("Put", key=b"/a")
    save()
    redis("FLUSHDB")
    etcd("DeleteRange", key=b"/a")
    run("quota", "set", "r", "--redis", "0", "--keys", "1")
    run("quota", "set", "e", "--etcd", "/", "--keys", "0")
    assert undo("--redis", "0", "--yes", code=7) == {"created": 1, "over_quota": 1}
    assert undo("--etcd", "--prefix", "/", "--yes", code=7) == {"over_quota": 1}


@pytest.mark.slow
def test_misuse_is_refused(run, save, undo):
    save()
    for options in ("--etcd", "--etcd --redis 0 --prefix a", "--redis 16", "--redis 0 --prefix= --yes"):
        undo(*options.split(), code=2)
    undo("--redis", "0", code=3)
    assert run("backup", "restore", "--abort", "--redis", "0").exit_code == 2


def test_a_full_restore_keeps_the_deadlines(
    run, new, redis, save, undo, tmp_path, tmp_path_factory, monkeypatch
):
    for name, ttl_s in (("short", 5000), ("long", 20_000)):
        run("put", name, "v", "--ttl", str(ttl_s))
        redis(f"SET {name} v EX {ttl_s}")
    redis("HSET session a 1", "EXPIRE session 5000")
    save()
    monkeypatch.setattr("kvstore.backup.archive.replay.measure_skew_ms", lambda *_: -10_000_000)
    there = ("--endpoints", new.endpoints[0])
    new.before = lambda seen: problem(403, "denied") if b"\xa3end" in seen.body else None
    undo(*there, code=5)
    new.before = lambda seen: None
    undo(*there, "--shift-deadlines", code=2)
    done = run("backup", "restore", str(tmp_path), *there, "--keep-deadlines")
    assert (done.exit_code, "3 key(s) have expired" in done.stderr) == (0, True), done.stderr
    assert record_count(run, new, tmp_path_factory.mktemp("after"), *there) == 3, "two keys, and the last id"
    with Client(*new.endpoints) as kv:
        ttls_s = [kv.get("long").ttl_s, *redis_of(new)("TTL long")]
    assert ttls_s == [pytest.approx(10_000, abs=1000)] * 2


@pytest.mark.slow
@pytest.mark.parametrize("age_s", [10_000, -10_000])
def test_shifted_deadlines_need_no_clock_and_bring_keys_back(run, new, save, undo, monkeypatch, age_s):
    run("put", "short", "v", "--ttl", "5000")
    save()
    monkeypatch.setattr("kvstore.backup.archive.replay.measure_skew_ms", lambda *_: -1000 * age_s)
    there = ("--endpoints", new.endpoints[0])
    if age_s < 0:
        undo(*there, code=2)
    undo(*there, "--shift-deadlines", "--prefix", "s", "--yes", code=2)
    undo(*there, "--shift-deadlines")
    with Client(*new.endpoints) as kv:
        assert kv.get("short").ttl_s == pytest.approx(5000, abs=1000)


@pytest.mark.slow
def test_only_an_administrator_sees_who_flushed(run, redis, monkeypatch):
    monkeypatch.setattr("kvstore.node.meta.access.IN_FORCE_S", 0.06)
    run("role", "set", "shop", "redis 0", "write shop/")
    token = run("user", "add", "ann", "--role", "shop").stdout.strip()
    admin = run("auth", "enable").stdout.strip()
    redis(["AUTH", token], "FLUSHDB")
    monkeypatch.setenv("KVCTL_TOKEN", token)
    run("put", "shop/1", "v")
    run("del", "--prefix", "shop/", "--yes")
    assert run("audit").exit_code == 5
    monkeypatch.setenv("KVCTL_TOKEN", admin)
    lines = json.loads(run("audit", "ann", "-n", "3", "-o", "json").stdout)["lines"]
    assert [(it["user"], it["action"]) for it in lines] == [
        ("ann", action) for action in ("redis flushdb", "delete range", "refused")
    ]
