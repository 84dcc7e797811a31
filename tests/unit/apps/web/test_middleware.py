"""The ASGI, WSGI and aiohttp middlewares, and how they identify the caller to count."""

import asyncio
import json
from wsgiref.util import setup_testing_defaults

import flask
import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer
from fastapi.responses import PlainTextResponse

from kvstore.apps import AsyncLimiter, LimitASGI, Limiter, LimitWSGI, Verdict, limit_aiohttp
from kvstore.apps.limits.blocking_limiter import BlockingLimiter
from kvstore.apps.web.middleware import Requests
from kvstore.errors import InvalidArgument, Unavailable
from kvstore.rules.limits.headers import PolicyVerdict
from kvstore.rules.limits.policy import parse_limit

LIMIT = parse_limit({"rate": "2/minute"})


class LocalLimiter(BlockingLimiter):
    """Limits each caller to two requests a minute, in this process, and records the checks."""

    def __init__(self):
        self.limiter = Limiter("2/minute")
        self.asked = []
        self.error = None
        self.delay = 0.0

    def _rules(self):
        return []

    def check(self, **who):
        self.asked.append(who)
        if self.error is not None:
            raise self.error
        verdict = self.limiter.judge(str(who["user"] or who["ip"]))
        verdicts = (PolicyVerdict("api", LIMIT, verdict),)
        return Verdict(verdict.allowed, verdict.retry_after_ms / 1000, self.delay, False, verdicts)


class AsyncLocalLimiter(AsyncLimiter):
    __init__, _rules = LocalLimiter.__init__, LocalLimiter._rules

    async def check(self, **who):
        return LocalLimiter.check(self, **who)


async def call_asgi(judge, path, peer, headers, **options):
    async def app(scope, receive, send):
        await send({"type": "http.response.start", "status": 200, "headers": [(b"x-app", b"1")]})
        await send({"type": "http.response.body", "body": b"hello"})

    sent = []

    async def send(message):
        sent.append(message)

    user = (
        (lambda scope: dict(scope["headers"]).get(b"session", b"").decode())
        if options.pop("named", 0)
        else None
    )
    scope = {
        "type": "http",
        "method": "GET",
        "path": path,
        "client": (peer, 5000) if peer else None,
        "headers": [(name.lower().encode(), value.encode()) for name, value in headers],
    }
    await LimitASGI(app, judge, user=user, **options)(scope, None, send)
    fields = {name.decode(): value.decode() for name, value in sent[0]["headers"]}
    return sent[0]["status"], fields, sent[1]["body"]


async def call_wsgi(judge, path, peer, headers, **options):
    def app(environ, start_response):
        start_response("200 OK", [("X-App", "1")])
        return [b"hello"]

    user = (lambda environ: environ.get("HTTP_SESSION")) if options.pop("named", 0) else None
    environ = {"PATH_INFO": path, "REMOTE_ADDR": peer or ""}
    for name, value in headers:
        name = f"HTTP_{name.upper().replace('-', '_')}"
        environ[name] = f"{environ[name]}, {value}" if name in environ else value
    setup_testing_defaults(environ)
    started = []
    body = LimitWSGI(app, judge, user=user, **options)(environ, lambda *start: started.append(start))
    (status, fields), *_ = started
    return int(status.split()[0]), {name.lower(): value for name, value in fields}, b"".join(body)


async def call_aiohttp(judge, path, peer, headers, **options):
    async def handler(request):
        return web.Response(body=b"hello", headers={"X-App": "1"})

    @web.middleware
    async def from_elsewhere(request, handler):
        return await handler(request.clone(remote=peer or ""))

    user = (lambda request: request.headers.get("Session")) if options.pop("named", 0) else None
    app = web.Application(middlewares=[from_elsewhere])
    app.router.add_get("/{path:.*}", handler)
    async with TestClient(TestServer(limit_aiohttp(app, judge, user=user, **options))) as client:
        answer = await client.get(path, headers=headers)
        return answer.status, {k.lower(): v for k, v in answer.headers.items()}, await answer.read()


@pytest.fixture(params=[call_asgi, call_wsgi, call_aiohttp], ids=["asgi", "wsgi", "aiohttp"])
def before(request):
    """An application behind a middleware: `await call(path, peer, headers)`."""
    judge = LocalLimiter() if request.param is call_wsgi else AsyncLocalLimiter()

    async def call(path="/x", peer="203.0.113.7", headers=(), **options):
        return await request.param(judge, path, peer, list(headers), **options)

    call.judge = judge
    return call


async def test_a_caller_over_the_limit_gets_a_429(before):
    for left in (1, 0):
        status, fields, body = await before()
        assert (status, body, fields["x-app"]) == (200, b"hello", "1")
        assert fields["ratelimit-policy"] == '"api";q=2;w=60'
        assert fields["ratelimit"] == f'"api";r={left};t=60'
    status, fields, body = await before()
    assert status == 429
    assert fields["content-type"] == "application/problem+json"
    assert fields["cache-control"] == "no-store"
    assert fields["retry-after"] == "60"
    assert fields["ratelimit"].startswith('"api";r=0;')
    problem = json.loads(body)
    assert (problem["code"], problem["status"]) == ("rate-limited", 429)
    assert problem["violated-policies"] == ["api"]


async def test_a_request_is_counted_by_user_address_and_endpoint(before):
    await before("/a b", headers=[("Session", "ann")], named=True)
    assert before.judge.asked == [{"user": "ann", "ip": "203.0.113.7", "endpoint": "GET /a b"}]


async def test_nobody_chooses_an_identity_by_a_header(before):
    for number in range(3):
        headers = [("X-Forwarded-For", f"198.51.100.{number}"), ("X-Real-IP", f"198.51.100.{number}")]
        status, _, _ = await before(headers=headers, trusted_proxies=["10.0.0.0/8"])
    assert status == 429
    assert {who["ip"] for who in before.judge.asked} == {"203.0.113.7"}


async def test_a_trusted_proxy_names_the_caller(before):
    headers = [("X-Forwarded-For", "198.51.100.9"), ("X-Forwarded-For", "198.51.100.1, 10.0.0.2")]
    await before(peer="10.0.0.1", headers=headers, trusted_proxies=["10.0.0.0/8"])
    assert before.judge.asked[0]["ip"] == "198.51.100.1"


async def test_skipped_endpoints_are_not_counted(before):
    for _ in range(3):
        status, fields, _ = await before("/livez", skip=["/livez"])
        assert status == 200
        assert "ratelimit" not in fields
    assert not before.judge.asked


async def test_a_request_that_cannot_be_checked_gets_a_503(before):
    before.judge.error = Unavailable("no node has answered yet")
    status, fields, body = await before()
    assert (status, fields["retry-after"], json.loads(body)["code"]) == (503, "1", "unavailable")


async def test_connections_over_a_unix_socket_are_one_caller_unless_their_proxy_is_trusted(before):
    headers = [("X-Forwarded-For", "198.51.100.1")]
    await before(peer=None, headers=headers, trusted_proxies=["10.0.0.0/8"])
    await before(peer=None, headers=headers, trusted_proxies=["unix"])
    await before(peer=None, trusted_proxies=["unix"])
    assert [who["ip"] for who in before.judge.asked] == ["0.0.0.0", "198.51.100.1", "0.0.0.0"]


@pytest.mark.parametrize("peer", [None, "", "localhost", "0.0.0.0"])
def test_a_request_without_an_address_is_warned_of_once(peer, caplog):
    assert Requests(["unix"], []).address_of(peer, "198.51.100.1") == "198.51.100.1"
    assert not caplog.records
    requests = Requests([], [])
    assert [requests.address_of(peer, "198.51.100.1") for _ in range(3)] == ["0.0.0.0"] * 3
    [warning] = caplog.messages
    assert 'trusted_proxies=["unix"]' in warning


def test_the_address_that_uwsgi_gives_a_unix_socket_may_be_trusted_as_a_proxy():
    assert Requests(["0.0.0.0"], []).address_of("0.0.0.0", "198.51.100.1") == "198.51.100.1"


def test_a_skipped_pattern_that_cannot_match_is_warned_of(caplog):
    Requests([], ["/static/<path:name>"])
    assert "skip: '/static/<path:name>' cannot match" in caplog.text


async def test_a_leaky_bucket_holds_requests_back(before, monkeypatch):
    slept = []

    async def sleep(seconds):
        slept.append(seconds)

    monkeypatch.setattr("kvstore.apps.web.request_limiter.time.sleep", slept.append)
    monkeypatch.setattr("kvstore.apps.web.request_limiter.asyncio", type("asyncio", (), {"sleep": sleep}))
    before.judge.delay = 0.25
    await before()
    assert slept == [0.25]


# Features of a single middleware.


async def test_a_websocket_is_refused_before_it_is_open():
    judge, sent = AsyncLocalLimiter(), []

    async def app(scope, receive, send):
        await send({"type": "websocket.accept"})

    async def receive():
        return {"type": "websocket.connect"}

    async def send(message):
        sent.append(message)

    scope = {"type": "websocket", "path": "/ws", "headers": [], "client": ("203.0.113.7", 1)}
    for _ in range(3):
        await LimitASGI(app, judge)(scope, receive, send)
    assert [message["type"] for message in sent] == ["websocket.accept"] * 2 + ["websocket.close"]
    assert dict(sent[0]["headers"])[b"ratelimit"]
    await LimitASGI(app, judge)({**scope, "extensions": {"websocket.http.response": {}}}, receive, send)
    assert sent[-2]["type"] == "websocket.http.response.start"
    assert sent[-2]["status"] == 429


async def test_the_start_of_an_asgi_application_is_not_limited():
    seen = []

    async def app(scope, receive, send):
        seen.append(scope["type"])

    await LimitASGI(app, AsyncLocalLimiter())({"type": "lifespan"}, None, None)
    assert seen == ["lifespan"]


async def test_a_user_may_be_looked_up_on_the_loop():
    async def name_of(scope):
        await asyncio.sleep(0)
        return "ann"

    async def app(scope, receive, send): ...

    judge = AsyncLocalLimiter()
    scope = {"type": "http", "method": "GET", "path": "/", "headers": [], "client": None}
    await LimitASGI(app, judge, user=name_of)(scope, None, None)
    assert judge.asked[0]["user"] == "ann"


async def test_streams_and_errors_of_aiohttp_have_the_fields_too():
    async def stream(request):
        response = web.StreamResponse()
        await response.prepare(request)
        await response.write_eof(b"hello")
        return response

    app = web.Application()
    app.router.add_get("/stream", stream)
    async with TestClient(TestServer(limit_aiohttp(app, AsyncLocalLimiter()))) as client:
        for path in ("/stream", "/nowhere"):
            assert "RateLimit" in (await client.get(path)).headers


@pytest.mark.parametrize(
    ("proxies", "skip", "says"),
    [
        (["everybody"], [], 'trusted_proxies must be networks like "10.0.0.0/8" or addresses'),
        ([], ["livez"], "skip must be like"),
    ],
)
def test_what_cannot_be_meant_is_named(proxies, skip, says):
    with pytest.raises(InvalidArgument, match=says):
        Requests(proxies, skip)


def test_each_takes_a_limiter_of_its_kind():
    with pytest.raises(TypeError, match=r"limiter must be what Limiter\(kv\) makes .* not AsyncLocalLimiter"):
        LimitWSGI(None, AsyncLocalLimiter())
    for limited in (LimitASGI, limit_aiohttp):
        with pytest.raises(TypeError, match="limiter must be an AsyncLimiter .* not LocalLimiter"):
            limited(None, LocalLimiter())


async def test_tier_key_and_cost_reach_the_limiter(before):
    await before(tier=lambda _: "premium", key=lambda _: b"k\xff", cost=lambda _: 2)
    await before(key=lambda _: 7, cost=3)
    assert (await before(cost=lambda _: 0))[0] == 200
    found = [(each.get("tier"), each["key"], each["cost"]) for each in before.judge.asked]
    assert found == [("premium", "k\\xff", 2), (None, "7", 3)]


@pytest.mark.parametrize("call", [call_asgi, call_wsgi, call_aiohttp])
async def test_a_limiter_of_one_process_counts_by_user_or_key_or_address(call):
    limiter = Limiter("1/hour")

    async def status(peer, headers=(), **options):
        return (await call(limiter, "/x", peer, list(headers), named=True, **options))[0]

    assert [await status(peer) for peer in ("10.0.0.1", "10.0.0.2", "10.0.0.1")] == [200, 200, 429]
    assert [await status(peer, [("Session", "ann")]) for peer in ("10.0.0.1", "10.0.0.3")] == [200, 429]
    assert [await status("10.0.0.1", key=lambda _: "ann") for _ in range(2)] == [200, 429]
    assert await status("10.0.0.4", cost=lambda _: 2) == 429, "a cost that can never pass"


@pytest.mark.parametrize(
    ("call", "response"),
    [
        (call_asgi, lambda text, **more: PlainTextResponse(text, 429, **more)),
        (call_wsgi, lambda text, **more: flask.Response(text, 429, **more)),
        (call_aiohttp, lambda text, **more: web.Response(text=text, status=429, **more)),
    ],
)
async def test_a_function_makes_the_429_and_the_missing_headers_are_added(call, response):
    def on_refused(request, verdict):
        return response(f"wait for {verdict.policy}", headers={"Cache-Control": "private"})

    (limiter := Limiter("1/hour")).allow("ip:10.0.0.1")
    status, fields, body = await call(limiter, "/x", "10.0.0.1", [], on_refused=on_refused)
    assert (status, body, fields["cache-control"]) == (429, b"wait for local", "private")
    assert int(fields["retry-after"]) > 3000


@pytest.mark.parametrize(
    ("options", "says"),
    [
        ({"tier": len}, "tier needs the policies"),
        ({"key": "X-Key"}, "key must be a function"),
        ({"cost": 0}, "cost must"),
    ],
)
def test_an_option_that_could_not_take_effect_is_refused(options, says):
    with pytest.raises((TypeError, InvalidArgument), match=says):
        LimitWSGI(None, "1/hour", **options)


def test_wsgi_refuses_an_async_user_before_the_first_request():
    async def user(environ):
        return "ann"

    with pytest.raises(TypeError, match="user is an `async def`"):
        LimitWSGI(None, LocalLimiter(), user=user)


def test_text_is_no_list():
    with pytest.raises(TypeError, match="skip must be a list"):
        Requests([], "/livez")


@pytest.mark.parametrize(("status", "sent"), [(200, 429), (303, 303)])
@pytest.mark.parametrize(
    ("call", "response"),
    [
        (call_asgi, lambda status: PlainTextResponse("no", status)),
        (call_wsgi, lambda status: flask.Response("no", status)),
        (call_aiohttp, lambda status: web.Response(text="no", status=status)),
    ],
)
async def test_an_own_refusal_is_never_a_200(call, response, status, sent):
    limiter = Limiter("1/hour")
    for expected in (200, sent):
        answer = await call(limiter, "/x", "10.0.0.1", [], on_refused=lambda *_: response(status))
        assert answer[0] == expected


@pytest.mark.parametrize("rates", [("2/hour", "50/hour"), ("50/hour", "2/hour")])
async def test_two_limits_of_an_aiohttp_application_report_the_tighter(rates):
    async def handler(request):
        return web.Response()

    app = limit_aiohttp(limit_aiohttp(web.Application(), rates[0]), rates[1])
    app.router.add_get("/", handler)
    async with TestClient(TestServer(app)) as client:
        answers = [await client.get("/") for _ in range(3)]
    assert [each.headers.getall("RateLimit-Policy") for each in answers] == [['"local";q=2;w=3600']] * 3
