"""A request with an Idempotency-Key is executed once, and every retry gets the same answer."""

import asyncio
import json
from contextlib import ExitStack, asynccontextmanager

import pytest

from kvstore.gateway import idempotent_answers
from kvstore.gateway.call import Principal
from kvstore.gateway.steps.body import HELD_BYTES_MAX
from kvstore.gateway.store import Store
from kvstore.gateway.tokens import parse_record
from tests.support.gateway import OK, backend, gateway
from tests.support.http_socket import problem_of, reset, status_of, until
from tests.support.live_cluster import LiveCluster, problem
from tests.support.shares import few
from tests.support.store_states import closed, full

SECRETS = ("kvg_0123456789abcdef", "kvg_fedcba9876543210")
CREATED = b"HTTP/1.1 201 Created\r\nContent-Length: 5\r\nX-Place: 7\r\n\r\nfirst"


@pytest.fixture
def cluster():
    with LiveCluster(1) as made:
        for secret in SECRETS:
            record = parse_record({"api_key": secret, "allowed_routes": ["/*"]})
            document = {name: getattr(record, name) for name in record.__struct_fields__}
            made.fill({record.key.encode(): json.dumps(document).encode()})
        yield made


@asynccontextmanager
async def keeping(cluster, *answers, wall=None, route="", wait="1h", slots=""):
    """A gateway that stores answers, in front of a backend that gives `answers` in order."""
    store = Store(cluster.endpoints)
    try:
        async with backend(*answers) as behind:
            config = (
                f"store: {cluster.endpoints}\n"
                f"backends: {{b: {{urls: ['{behind.url}'], timeout: {wait}, {slots}}}}}\n"
                f"routes: [{{match: /*, backend: b, idempotency: optional, {route}}}]\n"
            )
            wall = wall or [1e9]
            async with gateway(config, store=store, wall_s=lambda: wall[0]) as running:
                running.behind, running.store = behind, store
                yield running
    finally:
        await store.close()


def body_of(received):
    return received.partition(b"\r\n\r\n")[2]


def request(body=b"a", key="k1", secret=SECRETS[0], line="POST /x"):
    head = f"{line} HTTP/1.1\r\nHost: x\r\nContent-Length: {len(body)}\r\nConnection: close\r\n"
    return f"{head}Idempotency-Key: {key}\r\nAuthorization: Bearer {secret}\r\n\r\n".encode() + body


async def settled(running):
    async with asyncio.timeout(10):
        while running.store._tasks:
            await asyncio.sleep(0.002)


async def code_of(running, *arguments, **keywords):
    received = await running.exchange(request(*arguments, **keywords))
    return status_of(received), problem_of(received)["code"]


async def test_a_repeated_request_gets_the_first_answer(cluster):
    async with keeping(cluster, CREATED, OK) as running:
        first = await running.exchange(request())
        await settled(running)
        again = await running.exchange(request())
        for received in (first, again):
            assert (status_of(received), body_of(received)) == (201, b"first")
            assert b"X-Place: 7\r\n" in received
            assert received.count(b"X-Request-Id:") == 1
        assert b"Idempotency-Replayed: true\r\n" in again
        assert len(running.behind.requests) == 1
        assert await code_of(running, b"b") == (422, "idempotency-mismatch")
        for other in (request(key="k2"), request(secret=SECRETS[1])):
            assert body_of(await running.exchange(other)) == b"ok"


async def test_of_requests_at_the_same_time_one_is_done(cluster):
    async def slowly(reader, writer):
        await reader.readexactly(1)
        await until(lambda: len(running.calls) == 9)
        writer.write(CREATED)

    async with keeping(cluster, slowly) as running:
        received = await asyncio.gather(*(running.exchange(request()) for _ in range(10)))
        assert sorted(map(status_of, received)) == [201] + [409] * 9
        assert {problem_of(each)["code"] for each in received if status_of(each) == 409} == {"in-progress"}
        assert len(running.behind.requests) == 1


@pytest.mark.parametrize(
    ("leave", "waiting"), [(reset, 1), (asyncio.StreamWriter.close, 1), (asyncio.StreamWriter.close, 0)]
)
async def test_a_caller_that_left_the_queue_frees_its_key(cluster, leave, waiting):
    async with keeping(cluster, CREATED, slots="queue: {wait: 30s}") as running:
        registry = running.parts.registry
        registry.upstreams["b"].shedder.limit = 0
        _, writer = await running.connect()
        writer.write(request())
        if waiting:
            await until(lambda: registry.queues["b"].waiting_count)
        leave(writer)
        await until(lambda: running.calls)
        await settled(running)
        assert (running.calls[0].code, running.behind.requests) == ("caller-gone", [])
        registry.upstreams["b"].shedder.limit = 1
        assert status_of(await running.exchange(request())) == 201


@pytest.mark.parametrize("is_queued", [False, True])
async def test_a_caller_that_left_finds_the_answer(cluster, is_queued):
    is_asked, may_answer = asyncio.Event(), asyncio.Event()

    async def slowly(reader, writer):
        await reader.readexactly(1)
        is_asked.set()
        await may_answer.wait()
        writer.write(CREATED)

    async with keeping(cluster, slowly, slots="concurrent: 1, queue: {}" if is_queued else "") as running:
        registry = running.parts.registry
        registry.upstreams["b"].shedder.running = 1
        _, writer = await running.connect()
        writer.write(request())
        if is_queued:
            await until(lambda: registry.queues["b"].waiting_count)
        registry.upstreams["b"].shedder.release()
        await is_asked.wait()
        writer.transport.abort()
        await asyncio.sleep(0)
        may_answer.set()
        async with asyncio.timeout(10):
            while not running.calls:
                await asyncio.sleep(0.002)
        await settled(running)
        assert body_of(await running.exchange(request())) == b"first"
        assert len(running.behind.requests) == 1


async def silent(reader, writer):
    await reader.read()


async def broken_off(reader, writer):
    writer.write(CREATED[:-2])
    writer.close()


@pytest.mark.slow
@pytest.mark.parametrize(
    "answers",
    [silent, broken_off, b"HTTP/1.1 200 OK\r\nContent-Length: 262145\r\n\r\n" + b"x" * 262_145],
    ids=["silent", "broken off", "large"],
)
async def test_what_cannot_be_replayed_is_not_done_again(cluster, answers):
    async with keeping(cluster, answers, wait="300ms" if answers is silent else "1h") as running:
        await running.exchange(request())
        await settled(running)
        assert await code_of(running) == (409, "not-replayable")
        assert len(running.behind.requests) == 1


@pytest.mark.slow
@pytest.mark.parametrize("status", [b"429 Too Many Requests", b"503 Service Unavailable"])
async def test_what_was_not_done_may_be_sent_again(cluster, status):
    refusal = b"HTTP/1.1 %b\r\nContent-Length: 0\r\n\r\n" % status
    async with keeping(cluster, refusal, CREATED) as running:
        assert status_of(await running.exchange(request())) in (429, 503)
        await settled(running)
        assert status_of(await running.exchange(request())) == 201


async def test_what_never_left_may_be_sent_again(cluster):
    async with keeping(cluster, CREATED) as running:
        shedder = running.parts.registry.upstreams["b"].shedder
        shedder.limit = 0
        assert await code_of(running) == (503, "shed")
        await settled(running)
        shedder.limit = 1
        assert status_of(await running.exchange(request())) == 201


async def test_a_gateway_that_died_leaves_no_second_run(cluster):
    async def hanging(reader, writer):
        await until(lambda: len(running.calls) == 2)
        writer.close()

    wall = [1e9]
    async with keeping(cluster, hanging, wall=wall) as running:
        first = asyncio.create_task(running.exchange(request()))
        async with asyncio.timeout(10):
            while not running.behind.requests:
                await asyncio.sleep(0.002)
        assert await code_of(running) == (409, "in-progress")
        wall[0] += 301
        assert await code_of(running) == (409, "not-replayable")
        await first


async def test_without_the_store_nothing_is_done(cluster):
    async with keeping(cluster, CREATED) as running:
        running.store.kv._driver.timeout_s = 0.2
        cluster.before = lambda seen: problem(503, "unavailable") if "txn" in seen.target else None
        assert await code_of(running) == (503, "store-unavailable")
        assert not running.behind.requests


@pytest.mark.slow
async def test_each_caller_has_a_bound(cluster, monkeypatch):
    monkeypatch.setattr(idempotent_answers, "DAY_BYTES_MAX", idempotent_answers.RECORD_BYTES + 50)
    async with keeping(cluster, CREATED) as running:
        assert status_of(await running.exchange(request())) == 201
        await settled(running)
        # There was no room to store the answer, but the request is still not executed again.
        assert await code_of(running) == (409, "not-replayable")
        assert await code_of(running, key="k2") == (429, "rate-limited")
        assert status_of(await running.exchange(request(secret=SECRETS[1]))) == 201


async def test_a_gateway_that_has_no_store_begins_nothing():
    """The gateway was started without a store, and a store was added to its configuration later."""
    async with backend(CREATED) as behind:
        config = (
            f"store: ['127.0.0.1:1']\nbackends: {{b: {{urls: ['{behind.url}']}}}}\n"
            "jwt: {keys: x, issuer: id, audience: api}\n"
            "routes: [{match: /*, backend: b, auth: jwt, idempotency: optional}]\n"
        )
        async with gateway(config, Anybody()) as running:
            assert await code_of(running) == (503, "store-unavailable")
            assert status_of(await running.exchange(request(line="GET /x"))) == 201


class Anybody:
    def verify(self, token, now_s):
        return Principal("ann", "jwt")


@pytest.mark.parametrize("key", few(["", "a b", "x" * 256, "a\r\nIdempotency-Key: b"], 1))
async def test_a_key_is_one_word(cluster, key):
    async with keeping(cluster) as running:
        assert await code_of(running, key=key) == (400, "invalid-argument")


async def test_a_body_that_is_not_held_whole_cannot_be_kept_with_its_answer(cluster):
    async with keeping(cluster, CREATED) as running:
        assert await code_of(running, b"a" * (HELD_BYTES_MAX + 1)) == (413, "too-large")
        assert running.behind.requests == []


async def test_reads_need_no_key(cluster):
    async with keeping(cluster, CREATED, OK) as running:
        assert body_of(await running.exchange(request(line="GET /x"))) == b"first"
        assert body_of(await running.exchange(request(line="GET /x"))) == b"ok"


async def test_a_replay_has_the_cors_headers_of_its_own_origin(cluster):
    async with keeping(cluster, CREATED, OK) as running:
        running.reconfigure(
            f"store: {cluster.endpoints}\nbackends: {{b: {{urls: ['{running.behind.url}']}}}}\n"
            "routes: [{match: /*, backend: b, idempotency: optional, cors: {origins: ['http://a', 'http://b']}}]"
        )
        for origin in (b"http://a", b"http://b"):
            answer = await running.exchange(request().replace(b"Host:", b"Origin: %b\r\nHost:" % origin))
            await settled(running)
            assert (body_of(answer), answer.count(b"Allow-Origin")) == (b"first", 1)
            assert b"Allow-Origin: %b\r\n" % origin in answer


async def test_equal_subjects_of_two_issuers_share_no_answer(cluster):
    class TokenIsIssuer:
        def verify(self, token, now_s):
            return Principal("ann", "jwt", issuer=token)

    async with keeping(cluster, CREATED, OK) as running:
        config = (
            f"store: {cluster.endpoints}\nbackends: {{b: {{urls: ['{running.behind.url}']}}}}\n"
            "jwt: {keys: k, issuer: id, audience: api}\n"
            "routes: [{match: /*, backend: b, auth: jwt, idempotency: optional}]"
        )
        async with gateway(config, TokenIsIssuer(), store=running.store) as second:
            for issuer, body in (("a", b"first"), ("b", b"ok"), ("a", b"first")):
                assert body_of(await second.exchange(request(secret=issuer))) == body
                await settled(running)


@pytest.mark.slow
@pytest.mark.parametrize(("route", "count"), [("host: '*.example'", 2), ("preserve_host: true", 2), ("", 1)])
async def test_a_route_that_tells_hosts_apart_keeps_their_keys_apart(cluster, route, count):
    async with keeping(cluster, CREATED, route=route) as running:
        for host in (b"x.example", b"y.example", b"X.example:80"):
            received = await running.exchange(request().replace(b"Host: x", b"Host: " + host))
            assert status_of(received) == 201
            await settled(running)
        assert len(running.behind.requests) == count


@pytest.mark.parametrize("refusing", [full, closed])
async def test_a_store_that_takes_no_writes_still_replays_answers(cluster, refusing):
    async with keeping(cluster, CREATED, OK) as running:
        await running.exchange(request())
        await settled(running)
        with refusing(cluster):
            assert body_of(await running.exchange(request())) == b"first"
            assert status_of(await running.exchange(request(key="k2"))) == 503
        assert status_of(await running.exchange(request(key="k2"))) == 200


async def test_a_disk_that_fills_meanwhile_frees_the_key_of_a_request_that_was_not_executed(cluster):
    async def busy(reader, writer):
        await reader.readexactly(1)
        state.enter_context(full(cluster))
        writer.write(b"HTTP/1.1 503 Busy\r\nContent-Length: 0\r\n\r\n")

    async with keeping(cluster, busy, OK) as running:
        with ExitStack() as state:
            assert status_of(await running.exchange(request())) == 503
            await settled(running)
        assert status_of(await running.exchange(request())) == 200
