"""Database 16 of real nodes shows the store's ordinary keys."""

import itertools
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
import redis

from kvstore.base.config import split_address
from kvstore.client import Client
from kvstore.ports.redis.engine import native
from kvstore.ports.redis.engine.table import COMMANDS
from tests.integration.redis_comparison import families  # noqa: F401 - fills GENERATORS
from tests.integration.redis_comparison.draws import GENERATORS, Draw
from tests.support.local_cluster import kvctl
from tests.support.real_redis import RespPeer, real_redis
from tests.support.redis_nodes import redis_cluster, url_of
from tests.unit.ports.redis.engine.memory import as_words

pytestmark = pytest.mark.slow

VALUE_BYTES_MAX = 100_000
TTL_MS_MAX = 1 << 50


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    limits = {"value_bytes_max": VALUE_BYTES_MAX, "ttl_ms_max": TTL_MS_MAX, "answer_bytes_max": 5_000_000}
    directory = tmp_path_factory.mktemp("window")
    with redis_cluster(directory, shards=4, limits=limits, redis={"reply_bytes_max": 1 << 20}) as cluster:
        yield cluster


@pytest.fixture
def store(cluster):
    with Client(*cluster.client.values(), timeout=60) as client:
        yield client
        client.delete_range("t")


@pytest.fixture
def port(cluster):
    with redis.Redis.from_url(url_of(cluster, "n2", 16)) as client:
        yield client


def apart(store):
    """Two keys in different shards."""
    shard = store.explain("t0")["shard"]
    return "t0", next(
        key for key in (f"t{n}" for n in itertools.count()) if store.explain(key)["shard"] != shard
    )


def test_both_sides_see_the_same_values_and_deadlines(store, port):
    store.put("t/a", b"\x00one", ttl=5000)
    assert (port.get("t/a"), port.type("t/a")) == (b"\x00one", b"string")
    assert 4000 < port.ttl("t/a") <= 5000
    assert port.append("t/a", "!") == 5
    assert (store.get("t/a").value, store.get("t/a").ttl_s > 4000) == (b"\x00one!", True)
    assert port.persist("t/a")
    assert store.get("t/a").ttl_s is None
    port.set("t/b", "", px=1)
    while port.exists("t/b"):
        pass
    assert store.get("t/b") is None
    assert port.exists("t/a", "t/b", "t/a") == 2
    assert (port.delete("t/a", "t/b", "t/a"), store.get("t/a")) == (1, None)


@pytest.mark.parametrize(
    ("command", "keeps"),
    [
        *(
            (line, True)
            for line in ["INCR t", "APPEND t 0", "INCRBYFLOAT t 1", "SETRANGE t 0 2", "EXPIRE t 999"]
        ),
        *((line, True) for line in ["GETEX t EX 999", "SET t 2 KEEPTTL"]),
        *((line, False) for line in ["SET t 2", "GETSET t 2", "SETEX t 999 2", "MSET t 2"]),
    ],
)
def test_a_change_keeps_the_lease_and_content_type_and_a_new_value_does_not(store, port, command, keeps):
    lease = store.fetch("POST", "/v1/leases", {"ttl": "600s"})["lease"]
    store.put("t", "1", lease=lease, content_type="text/plain")
    port.execute_command(*command.split())
    item = store.get("t")
    assert (item.version, item.lease == lease, item.content_type == "text/plain") == (2, keeps, keeps)
    store.revoke(lease)
    if keeps:
        assert store.wait_for("t", revision=item.revision, wait=60) is None
    else:
        assert port.get("t") == b"2"


def test_one_command_reads_or_deletes_keys_of_all_shards(store, port):
    keys = [f"t/{number:03}" for number in range(300)]
    with port.pipeline(transaction=False) as pipeline:
        for key in keys:
            pipeline.set(key, key).append(key, "+")
        assert pipeline.execute() == [True, 6] * 300
    assert port.mget(["t/absent", *keys]) == [None, *(f"{key}+".encode() for key in keys)]
    assert (port.exists(*keys), port.dbsize()) == (300, 300)
    assert (port.delete(*keys[:200]), store.count(prefix="t/")) == (200, 100)


def test_other_commands_stay_within_a_shard(store, port):
    one, other = apart(store)
    store.put(one, "1")
    for words in [("MSET", one, 2, other, 2), ("RENAME", one, other), ("MSETNX", other, 2, one, 2)]:
        with pytest.raises(redis.ResponseError, match="same slot"):
            port.execute_command(*words)
    with pytest.raises(redis.ResponseError, match="same slot"):
        port.pipeline().incr(one).incr(other).execute()
    assert port.mget(one, other) == [b"1", None]
    assert port.pipeline().mset({"t{a}1": 1, "t{a}2": 2}).rename("t{a}1", "t{a}3").execute() == [True, True]
    assert [item.key for item in store.scan(prefix="t{")] == [b"t{a}2", b"t{a}3"]
    assert len({item.revision for item in store.scan(prefix="t{")}) == 1


def test_watch_sees_writes_over_http(store, port):
    for change in (lambda: store.put("t", "5"), lambda: store.delete("t")):
        with port.pipeline() as pipeline:
            pipeline.watch("t")
            change()
            pipeline.multi()
            with pytest.raises(redis.WatchError):
                pipeline.incr("t").execute()
    assert port.transaction(lambda pipeline: (pipeline.multi(), pipeline.incr("t")), "t") == [1]


def test_no_increment_is_lost_between_the_two_sides(cluster, store):
    def over_the_port(node):
        with redis.Redis.from_url(url_of(cluster, node, 16)) as client:
            return [int(client.incrbyfloat("t", 1)) for _ in range(40)]

    def over_http():
        return [store.incr("t").value for _ in range(80)]

    with ThreadPoolExecutor(7) as pool:
        runs = [
            *(pool.submit(over_http) for _ in range(4)),
            *(pool.submit(over_the_port, n) for n in cluster.redis),
        ]
    assert sorted(number for run in runs for number in run.result()) == list(range(1, 441))


def test_scans_list_the_ordinary_keys_only(cluster, store, port):
    keys = [b"t/%03d" % number for number in range(120)]
    for key in keys:
        store.put(key, "")
    with redis.Redis.from_url(url_of(cluster)) as other_database:
        other_database.set("t/hidden", 1)
    assert list(port.scan_iter(count=7)) == port.keys() == keys
    assert list(port.scan_iter(match="t/?1[0-2]")) == [*keys[10:13], *keys[110:113]]
    assert (port.keys("_r*"), list(port.scan_iter(_type="list"))) == ([], [])
    cursor, page = port.scan(0, count=100)
    assert (page, port.scan(cursor, count=100)) == (keys[:100], (0, keys[100:]))
    with (
        redis.Redis.from_url(url_of(cluster, "n3", 16)) as elsewhere,
        pytest.raises(redis.ResponseError, match="invalid cursor"),
    ):
        elsewhere.scan(cursor)


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (["FLUSHDB"], "'flushdb' is not allowed in database 16"),
        (["EVAL", "return 1", 0], "'eval' is not allowed"),
        (["SCRIPT", "LOAD", "return 1"], "'script|load' is not allowed"),
        (["BLPOP", "t", 0], "'blpop' is not allowed"),
        (["HSET", "t", "f", "v"], "'hset' is not allowed"),
        (["RANDOMKEY"], "'randomkey' is not allowed"),
        (["SET", "", "v"], "empty"),
        (["GET", "t" * 5000], "key_bytes_max"),
        (["SET", "t", "v" * (VALUE_BYTES_MAX + 1)], "value_bytes_max"),
        (["SETRANGE", "t", VALUE_BYTES_MAX, "v"], "value_bytes_max"),
        (["SET", "t", "v", "PX", TTL_MS_MAX + 1], "time to live"),
        (["EXISTS", *["t"] * 10_001], "batch_ops_max"),
        (["SET", "_locks/a", "v"], "/v1/locks"),
        (["DEL", "_etcd/{etcd}/a"], "etcd"),
        (["GET", "_redis/{db0}/n"], "Redis"),
        (["WATCH", "_redis/{db0}/n"], "Redis"),
    ],
    ids=lambda value: value if isinstance(value, str) else value[0],
)
def test_refusals_say_why(cluster, store, words, text):
    with closing(RespPeer(split_address(cluster.redis["n1"]))) as peer:
        _, (kind, error), pong = peer.exchange([[b"SELECT", b"16"], as_words(words), [b"PING"]])
    assert (kind, pong, store.get("t")) == ("-", ("+", b"PONG"), None)
    assert text in error.decode()


def test_large_replies_come_in_turns_or_are_refused(store, port):
    value = b"v" * VALUE_BYTES_MAX
    store.put("t", value)
    with port.pipeline(transaction=False) as pipeline:
        for _ in range(120):
            pipeline.get("t")
        assert pipeline.execute() == [value] * 120
    with pytest.raises(redis.ResponseError, match="reply_bytes_max"):
        port.mget(["t"] * 120)


def test_random_commands_answer_as_redis_does(cluster):
    if not shutil.which("redis-server"):
        pytest.skip("needs redis-server")
    draw = Draw(1)
    names = sorted(name for name in GENERATORS if native.runs_in_a_shard(COMMANDS[name.encode()]))
    drawn = []
    for name in draw.choices(names, k=1500):
        words = as_words([name, *GENERATORS[name].arguments(draw, name)])
        if b"%d" % (2**63 // 1000 * 1000) in words:
            continue  # Redis accepts this deadline, and `limits.ttl_ms_max` refuses it.
        first, last, step = COMMANDS[name.encode()].key_positions
        for at in range(len(words))[first : last + 1 or None : step] if first else ():
            words[at] = b"u{tag}" + words[at]
        drawn.append(words)
    with real_redis() as real, closing(RespPeer(split_address(cluster.redis["n1"]))) as ours:
        found = ours.exchange([[b"SELECT", b"16"], *drawn, [b"KEYS", b"u*"]])
        ours.exchange([[b"DEL", *(key for _, key in found[-1][1])]])
        for words, expected, reply in zip(drawn, real.exchange(drawn), found[1:-1], strict=True):
            normal = GENERATORS[words[0].decode()].normal
            assert normal(reply) == normal(expected), words


def test_the_grants_are_read_and_write(tmp_path):
    with redis_cluster(tmp_path, nodes=1) as cluster:
        kvctl(cluster, "role", "set", "app", "read r/", "write w/", "read rw/", "write rw/")
        token = kvctl(cluster, "user", "add", "ann", "--role", "app").stdout.strip()
        assert kvctl(cluster, "auth", "enable").returncode == 0
        allowed = ["GET r/a", "SET w/a 1 EX 99", "DEL w/a", "INCR rw/a", "KEYS r/*", "COPY r/{a} rw/{a}"]
        allowed += ["BITOP NOT rw/{b} r/{b}", "PFMERGE rw/{c} r/{c}", "PFCOUNT r/a", "BITCOUNT r/a"]
        refused = {
            "SETBIT w/a 0 1": "read w/a",
            "BITOP NOT rw/{a} w/{a}": "read w/{a}",
            "PFMERGE r/{a} rw/{a}": "write r/{a}",
            "GET w/a": "read w/a",
            "MGET r/a w/a": "read w/a",
            "WATCH w/a": "read w/a",
            "SET r/a 1": "write r/a",
            "DEL rw/a r/a": "write r/a",
            "SET w/a 1 NX": "read w/a",
            "SET w/a 1 GET": "read w/a",
            "APPEND w/a 1": "read w/a",
            "RENAME w/{a} rw/{a}": "read w/{a}",
            "COPY w/{a} rw/{a}": "read w/{a}",
            "SCAN 0": "read",
            "DBSIZE": "read",
        }
        with closing(RespPeer(split_address(cluster.redis["n1"]))) as peer:

            def say(*lines):
                return peer.exchange([line.encode().split() for line in lines])

            say(f"AUTH {token}", "SELECT 16")
            assert [text for kind, text in say(*allowed) if kind == "-"] == []
            for (_, text), grant in zip(say(*refused), refused.values(), strict=True):
                assert text.startswith(b"NOPERM"), text
                assert text.endswith(b"'%b'" % grant.encode())
            assert say("UNWATCH", "MULTI", "INCR rw/a", "GET w/a", "EXEC")[-1][1].startswith(b"NOPERM")
            assert say("GET rw/a") == [("$", b"1")]
