"""Gateway tokens in the store: their records, and the requests that they authorize."""

import asyncio
import json
from contextlib import asynccontextmanager

import msgspec
import pytest

from kvstore.apps.caches import near as near_caches
from kvstore.errors import InvalidArgument, Unavailable
from kvstore.gateway.steps.lookups import Lookups
from kvstore.gateway.store import Store
from kvstore.gateway.tokens import hash_of, parse_record, read_token
from tests.support import http_socket
from tests.support.gateway import backend, gateway, to
from tests.support.http_socket import get, problem_of, status_of
from tests.support.live_cluster import LiveCluster, problem

SECRET = "kvg_0123456789abcdef"
NOW = 1_800_000_000.0


def record(secret=SECRET, **changed):
    return {"api_key": secret, "allowed_routes": ["POST /api/*", "GET /a"], **changed}


# --- records -------------------------------------------------------------------------------------


def test_a_record_is_stored_in_one_form_without_the_key():
    made = parse_record(
        record(
            rate_limit=100,
            period="minute",
            expires_at="2027-01-31T02:00:00+02:00",
            allowed_routes=["post /x/"],
        )
    )
    digest = hash_of(SECRET)
    assert made.key == f"_gateway/tokens/{digest}"
    assert made == (
        parse_record(record(f"sha256:{digest}", rate_limit=100, period="minute",
                            expires_at="2027-01-31T00:00:00Z", allowed_routes=["POST /x"]))
    )  # fmt: skip
    assert made.expires_at == "2027-01-31T00:00:00Z"


@pytest.mark.parametrize(
    ("changed", "named"),
    [
        ({"api_key": "short"}, "api_key"),
        ({"api_key": "sha256:" + "A" * 64}, "api_key"),
        ({"api_key": None}, "api_key"),
        ({"rate_limit": 0, "period": "minute"}, "rate_limit"),
        ({"rate_limit": 1.5}, "rate_limit"),
        ({"api_key": "\ud800" * 16}, "api_key"),
        ({"\x1b[2J": 1}, r"\x1b[2J: no such field"),
        ({"rate_limit": 100, "period": "fortnight"}, "period"),
        ({"period": "minute"}, "rate_limit"),
        ({"expires_at": "2027-01-31T00:00:00"}, "expires_at"),
        ({"expires_at": 5}, "expires_at"),
        ({"allowed_routes": []}, "allowed_routes"),
        ({"allowed_routes": ["api"]}, "allowed_routes"),
        ({"tier": ""}, "tier"),
        ({"tier": ["a"]}, "tier"),
        ({"rate": 5}, "rate: no such field"),
    ],
)
def test_a_bad_record_names_the_field_and_shows_no_key(changed, named):
    with pytest.raises(InvalidArgument) as caught:
        parse_record(record() | changed, "tokens[0].")
    assert f"tokens[0].{named}" in caught.value.detail
    assert SECRET not in caught.value.detail


@pytest.mark.parametrize(
    ("given", "rate", "period_ms", "algorithm"),
    [
        ({"rate_limit": 100}, 100, 60_000, "SLIDING_LOG"),
        ({"rate_limit": 10_000.0, "period": "hour"}, 10_000, 3_600_000, "SLIDING_LOG"),
        ({"rate_limit": 100_000, "period": "minute"}, 100_000, 60_000, "SLIDING_COUNTER"),
        ({"rate_limit": 50_000, "period": "day"}, 50_000, 86_400_000, "SLIDING_COUNTER"),
    ],
)
def test_a_rate_may_be_high_and_is_per_minute_by_default(given, rate, period_ms, algorithm):
    [own] = read_token(json.dumps(record(**given)).encode()).limits
    assert (own.limit.rate, own.limit.period_ms, own.limit.algorithm.name) == (rate, period_ms, algorithm)


def test_what_somebody_else_wrote_is_refused():
    for value in (b"", b"3", b"{}", b"\xff"):
        with pytest.raises(InvalidArgument):
            read_token(value)


# --- through a gateway ---------------------------------------------------------------------------


@pytest.fixture
def cluster():
    with LiveCluster(1) as made:
        yield made


@asynccontextmanager
async def protected(cluster, wall_s=lambda: NOW):
    """A gateway that requires tokens, its store, and its backend."""
    store = Store(cluster.endpoints)
    try:
        async with backend() as behind:
            config = to(behind.url).replace("auth: none", "auth: token")
            async with gateway(config, store=store, wall_s=wall_s) as running:
                yield running, store, behind
    finally:
        await store.close()


async def put(store, secret=SECRET, **changed):
    made = parse_record(record(secret, **changed))
    await store.kv.put(made.key, json.dumps({name: getattr(made, name) for name in made.__struct_fields__}))


async def ask(running, secret=SECRET, line="POST /api/x"):
    head = f"{line} HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\nConnection: close\r\n"
    return await running.exchange(f"{head}Authorization: Bearer {secret}\r\n\r\n".encode())


async def until(is_so):
    async with asyncio.timeout(10):
        while not await is_so():
            await asyncio.sleep(0.005)


async def test_a_token_opens_its_routes_until_it_expires(cluster):
    wall = [NOW]
    async with protected(cluster, lambda: wall[0]) as (running, store, behind):
        await put(store, expires_at="2027-01-15T08:00:10Z")  # NOW + 10
        assert status_of(await ask(running)) == 200
        assert "authorization" not in behind.fields()
        assert running.calls[-1].principal.subject == hash_of(SECRET)[:16]
        assert status_of(await ask(running, line="HEAD /a")) == 200
        refused = await ask(running, line="GET /api/x")
        assert (status_of(refused), problem_of(refused)["code"]) == (403, "denied")
        wall[0] += 10
        refused = await ask(running)
        assert (status_of(refused), problem_of(refused)["code"]) == (401, "unauthenticated")
        assert len(behind.requests) == 2


async def test_a_known_token_is_not_asked_for_again_and_ends_when_it_is_revoked(cluster):
    async with protected(cluster) as (running, store, _):
        await put(store)
        await ask(running)
        await until(lambda: asyncio.sleep(0, store.tokens.peek(parse_record(record()).key)[1]))
        await ask(running)
        asked = len(cluster.requests(path="/v1/kv/"))
        for _ in range(5):
            assert status_of(await ask(running)) == 200
        assert len(cluster.requests(path="/v1/kv/")) == asked
        await store.kv.delete(parse_record(record()).key)

        async def is_refused():
            return status_of(await ask(running)) == 401

        await until(is_refused)


async def test_unknown_tokens_are_remembered_and_few_are_looked_up(cluster, monkeypatch):
    monkeypatch.setattr("kvstore.gateway.steps.lookups.MISSES", "10/hour")
    async with protected(cluster) as (running, _, behind):
        for _ in range(20):
            assert status_of(await ask(running, "unknown")) == 401
        answers = [await ask(running, f"guess{number}") for number in range(12)]
        assert [status_of(each) for each in answers] == [401] * 9 + [429] * 3
        assert b"Retry-After: 1\r\n" in answers[-1]
        assert not behind.requests


async def test_good_tokens_are_looked_up_as_often_as_needed(cluster, monkeypatch):
    monkeypatch.setattr("kvstore.gateway.steps.lookups.MISSES", "1/hour")
    async with protected(cluster) as (running, store, _):
        await put(store)
        answers = await asyncio.gather(*(ask(running) for _ in range(20)))
        assert [status_of(each) for each in answers] == [200] * 20
        store.tokens._copies.on_start()
        assert status_of(await ask(running)) == 200


@pytest.mark.slow
async def test_many_valid_tokens_from_one_address_all_pass(cluster):
    secrets = [f"{SECRET}{number}" for number in range(30)]
    async with protected(cluster) as (running, store, _):
        for each in secrets:
            await put(store, each)
        answers = await asyncio.gather(*(ask(running, each) for each in secrets))
        assert [status_of(each) for each in answers] == [200] * 30


@pytest.mark.slow
async def test_guesses_that_come_at_once_do_not_outrun_their_limit(cluster, monkeypatch):
    monkeypatch.setattr("kvstore.gateway.steps.lookups.MISSES", "10/hour")
    async with protected(cluster) as (running, _, _):
        answers = await asyncio.gather(*(ask(running, f"guess{number}") for number in range(60)))
        statuses = [status_of(each) for each in answers]
        assert 10 <= statuses.count(401) < 20
        assert set(statuses) == {401, 429}


async def test_a_stored_token_with_a_route_that_cannot_match_opens_its_other_routes(cluster, caplog):
    async with protected(cluster) as (running, store, _):
        await put(store, allowed_routes=["/users/:id", "/café/{id}"])
        assert status_of(await ask(running, line="GET /caf%C3%A9/7")) == 200
        assert status_of(await ask(running, line="GET /users/7")) == 403
        assert "'/users/:id' cannot match" in caplog.text


async def test_the_first_token_that_was_seen_is_good_in_an_outage(cluster):
    async with protected(cluster) as (running, store, _):
        await put(store)
        assert status_of(await ask(running)) == 200
        cluster.before = lambda seen: problem(503, "unavailable")
        assert status_of(await ask(running)) == 200


async def test_a_record_that_is_none_lets_nobody_through(cluster):
    async with protected(cluster) as (running, store, _):
        await store.kv.put(parse_record(record()).key, "{}")
        assert status_of(await ask(running)) == 401
        # The record of another token.
        await store.kv.put(parse_record(record("another-secret-key")).key, json.dumps(record()))
        assert status_of(await ask(running, "another-secret-key")) == 401


@pytest.mark.slow
async def test_in_an_outage_known_tokens_go_on_for_ten_minutes(cluster, monkeypatch):
    late = [0.0]
    real = near_caches.claim_s
    monkeypatch.setattr(near_caches, "claim_s", lambda: real() + late[0])
    async with protected(cluster) as (running, store, _):
        store.kv._driver.timeout_s = 0.3
        await put(store)
        await ask(running)
        await until(lambda: asyncio.sleep(0, store.tokens.peek(parse_record(record()).key)[1]))
        await ask(running)
        cluster.before = lambda seen: problem(503, "unavailable")
        cluster.cuts_watch = lambda _: True
        for seconds in (0, 60, 500):
            late[0] = seconds
            assert [status_of(await ask(running)) for _ in range(15)] == [200] * 15
        refused = await ask(running, "unknown")
        assert (status_of(refused), problem_of(refused)["code"]) == (503, "store-unavailable")
        late[0] = 601
        assert status_of(await ask(running)) == 503


async def test_a_token_may_come_in_x_api_key_and_then_does_not_reach_the_backend(cluster):
    async def status(fields):
        head = f"GET /a HTTP/1.1\r\nHost: x\r\nConnection: close\r\n{fields}\r\n"
        return status_of(await running.exchange(head.encode()))

    key = f"X-API-Key: {SECRET}\r\n"
    async with protected(cluster) as (running, store, behind):
        await put(store)
        assert await status(f"{key}Authorization: Basic YTpi\r\n") == 200
        assert ("x-api-key" in behind.fields(), behind.fields()["authorization"]) == (False, "Basic YTpi")
        assert await status(f"Authorization: Bearer {SECRET}\r\nX-API-Key: theirs\r\n") == 200
        assert behind.fields()["x-api-key"] == "theirs"
        for refused in ("X-API-Key: unknown\r\n", "X-API-Key:\r\n", key + key):
            assert await status(refused) == 401
        running.reconfigure(to(behind.url, route="pass_token: true").replace("auth: none", "auth: token"))
        assert await status(key) == 200
        assert behind.fields()["x-api-key"] == SECRET
        running.reconfigure(
            to(behind.url, route="token_from: x-api-key").replace("auth: none", "auth: token")
        )
        assert await status(f"Authorization: Bearer {SECRET}\r\n") == 401
        assert await status(f"{key}Authorization: Bearer theirs\r\n") == 200
        assert behind.fields()["authorization"] == "Bearer theirs"


@pytest.mark.parametrize(("paced_s", "counts"), [(0, (10, 20, 40, 50)), (3600, (10, 10, 10))])
async def test_each_valid_token_that_has_waited_long_adds_a_slot(cluster, monkeypatch, paced_s, counts):
    monkeypatch.setattr("kvstore.gateway.steps.lookups.PACED_S", paced_s)
    monkeypatch.setattr("kvstore.gateway.steps.lookups.AT_ONCE_MAX", 50)
    reads = []

    def read(_):
        reads.append(asyncio.Future())
        return reads[-1]

    async def running(count):
        await until(lambda: asyncio.sleep(0, sum(not each.done() for each in reads) == count))
        return reads[-count:]

    async with protected(cluster) as (_, store, _):
        monkeypatch.setattr(store.tokens, "get", read)
        lookups = Lookups(store)
        found = [lookups.look_up(str(number), "192.0.2.1") for number in range(300)]
        for count in counts:
            for each in await running(count):
                each.set_result(b"{}")
        for each in await running(counts[-1]):
            each.set_exception(Unavailable("an outage"))
        await until(lambda: asyncio.sleep(0, all(each.error for each in found[sum(counts) :])))
        assert len(reads) == sum(counts) + counts[-1], "those that waited fail without a timeout of their own"


@pytest.mark.parametrize("change", ["revoked", "other routes", "expired"])
@pytest.mark.parametrize("kind", ["websocket", "events"])
async def test_a_stream_ends_when_its_token_no_longer_allows_it(cluster, monkeypatch, kind, change):
    monkeypatch.setattr("kvstore.gateway.steps.tokens.RECHECK_S", 0.01)
    tokens = [parse_record(record(SECRET + each)) for each in "ab"]
    cluster.fill({each.key.encode(): msgspec.json.encode(each) for each in tokens})
    fields, head = "", b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n"
    if kind == "websocket":
        fields = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Key: a\r\n"
        head = (
            b"HTTP/1.1 101 OK\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Accept: b\r\n\r\n"
        )
    feeds = []

    async def feed(reader, writer):
        feeds.append(writer)
        writer.write(head + b"\x81\x05first")
        await reader.read()

    store = Store(cluster.endpoints)
    async with backend(feed) as behind:
        config = to(behind.url, more="timeout: 1h").replace("auth: none", "auth: token")
        async with gateway(config, store=store) as running:
            callers = [await running.connect() for _ in tokens]
            for (reader, writer), each in zip(callers, "ab", strict=True):
                writer.write(get("/a", f"{fields}X-API-Key: {SECRET}{each}\r\n".encode()))
                await reader.readuntil(b"first")
            if change == "revoked":
                await store.kv.delete(tokens[0].key)
            else:
                less = (
                    {"expires_at": "2001-01-01T00:00:00Z"}
                    if change == "expired"
                    else {"allowed_routes": ["/b"]}
                )
                narrowed = parse_record(record(SECRET + "a", **less))
                await store.kv.put(narrowed.key, msgspec.json.encode(narrowed))
            await http_socket.until(lambda: running.calls)
            for each in feeds:
                each.write(b"\x81\x06second")
            assert b"second" not in await callers[0][0].read()
            await callers[1][0].readuntil(b"second")
            assert [(call.token.record, call.code) for call in running.calls] == [
                (tokens[0], "unauthenticated")
            ]
            for _, writer in callers:
                writer.close()
    await store.close()
