"""The middlewares in real web frameworks: a request is counted under the route pattern of its handler."""

import asyncio
import io
from functools import partial
from urllib.parse import unquote
from wsgiref.util import setup_testing_defaults

import django.conf
import django.core.asgi
import django.core.wsgi
import django.http
import django.urls
import fastapi
import flask
import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer
from yarl import URL

from kvstore.apps import AsyncLimiter, LimitASGI, LimitWSGI, Verdict, limit_aiohttp
from kvstore.apps.limits.blocking_limiter import BlockingLimiter
from kvstore.rules.limits.matching import Rule
from kvstore.rules.limits.policy import parse_policy
from kvstore.rules.limits.subject import caller

ROUTES = ("/hello", "/café", "/files/{name}/raw")
"""Each handler returns the index of its route in the response header `Route`."""


class Counter(BlockingLimiter):
    """Admits every request, and records the subjects that a per-endpoint policy would count."""

    def __init__(self, *patterns):
        policy = parse_policy({"by": "endpoint", "rate": "9/hour", "endpoints": list(patterns)})
        self.rule, self.counted = Rule("p", policy, 1), []

    def _rules(self):
        return [self.rule]

    def check(self, **who):
        if match := self.rule.match(caller(**who)):
            self.counted.append(match.subject.removeprefix("endpoint:"))
        return Verdict(True)


class AsyncCounter(AsyncLimiter):
    __init__, _rules = Counter.__init__, Counter._rules

    async def check(self, **who):
        return Counter.check(self, **who)


def flask_app():
    app = flask.Flask("test")
    for number, route in enumerate(ROUTES):
        answer = ("", {"Route": number})
        app.get(route.replace("{name}", "<name>"), endpoint=route)(lambda answer=answer, **_: answer)
    return app


def fastapi_app(root_path=""):
    def answer(number):
        return lambda: fastapi.Response(headers={"Route": str(number)})

    app = fastapi.FastAPI()
    app.root_path = root_path
    for number, route in enumerate(ROUTES):
        app.api_route(route, methods=["GET", "HEAD"])(answer(number))
    return app


def django_view(number, request, **_):
    return django.http.HttpResponse(headers={"Route": number})


urlpatterns = [
    django.urls.path(route[1:].replace("{name}", "<name>"), partial(django_view, number))
    for number, route in enumerate(ROUTES)
]


def django_app(make):
    if not django.conf.settings.configured:
        # Without its own time zone and logging settings, Django changes no global state of this process.
        django.conf.settings.configure(
            ROOT_URLCONF=__name__, USE_TZ=False, TIME_ZONE=None, LOGGING_CONFIG=None
        )
    return make()


async def ask_wsgi(app, patterns, method, target, root="", **options):
    environ = {
        "REQUEST_METHOD": method,
        "SCRIPT_NAME": root,
        "PATH_INFO": unquote(target, "latin-1"),
        "REMOTE_ADDR": "192.0.2.1",
        "wsgi.input": io.BytesIO(),
    }
    setup_testing_defaults(environ)
    counter, fields = Counter(*patterns), {}
    limited = LimitWSGI(app(), counter, **options)
    await asyncio.to_thread(lambda: list(limited(environ, lambda _, headers: fields.update(headers))))
    return fields.get("Route"), counter.counted


async def ask_asgi(app, patterns, method, target, root="", **options):
    scope = {
        "type": "http",
        "method": method,
        "root_path": root,
        "path": root + unquote(target),
        "query_string": b"",
        "headers": [],
        "client": ("192.0.2.1", 1),
    }
    counter, fields, messages = AsyncCounter(*patterns), {}, asyncio.Queue()
    messages.put_nowait({"type": "http.request"})

    async def send(message):
        fields.update({name.lower(): value.decode() for name, value in message.get("headers", ())})

    await LimitASGI(app(), counter, **options)(scope, messages.get, send)
    return fields.get(b"route"), counter.counted


async def ask_aiohttp(patterns, method, target, **options):
    async def answer(number, request):
        return web.Response(headers={"Route": str(number)})

    app, counter = web.Application(), AsyncCounter(*patterns)
    for number, route in enumerate(ROUTES):
        app.router.add_get(route, partial(answer, number))
    async with TestClient(TestServer(limit_aiohttp(app, counter, **options))) as client:
        url = URL(f"http://{client.host}:{client.port}{target}", encoded=True)
        return (await client.session.request(method, url)).headers.get("Route"), counter.counted


MOUNTABLE = {
    "flask": partial(ask_wsgi, flask_app),
    "fastapi": partial(ask_asgi, fastapi_app),
    "django-wsgi": partial(ask_wsgi, partial(django_app, django.core.wsgi.get_wsgi_application)),
    "django-asgi": partial(ask_asgi, partial(django_app, django.core.asgi.get_asgi_application)),
}
FRAMEWORKS = {**MOUNTABLE, "aiohttp": ask_aiohttp}
PATTERNS = ("GET /hello", "GET /caf%C3%A9", "GET /files/*/raw")
SERVED_BY_ALL = ["GET /hello", "HEAD /hello", "GET /h%65llo", "GET /caf%c3%a9", "GET /files/a%3Fb/raw",
                 "GET /files/a%252Fb/raw", "GET /files/%FF/raw", "GET /files/a%0Ab/raw",
                 "GET /files/%/r%61w"]  # fmt: skip
SERVED_BY_SOME = [
    "GET //hello",
    "GET /%2Fhello",
    "GET /hello%0A",
    "GET /files/a%2Fb/raw",
    "GET /files%2Fa/raw",
]


@pytest.mark.slow
@pytest.mark.parametrize("framework", FRAMEWORKS)
@pytest.mark.parametrize("line", SERVED_BY_ALL + SERVED_BY_SOME)
async def test_no_spelling_reaches_a_handler_uncounted(framework, line):
    route, counted = await FRAMEWORKS[framework](PATTERNS, *line.split())
    assert route is not None or line in SERVED_BY_SOME
    assert route is None or counted == [PATTERNS[int(route)]]


@pytest.mark.parametrize("framework", MOUNTABLE)
@pytest.mark.parametrize("pattern", ["GET /hello", "GET /api/hello"])
async def test_a_mounted_application_is_covered_with_and_without_its_prefix(framework, pattern):
    ask = partial(MOUNTABLE[framework], [pattern], "GET", "/hello", "/api")
    assert await ask() == ("0", [pattern])
    assert await ask(skip=[pattern]) == ("0", [])


@pytest.mark.parametrize("target", ["/hello", "/api/hello"])
async def test_fastapi_with_a_root_path_of_its_own_is_covered_at_both_paths(target):
    assert await ask_asgi(partial(fastapi_app, "/api"), ["/hello"], "GET", target) == ("0", ["/hello"])


@pytest.mark.parametrize("framework", MOUNTABLE)
async def test_a_prefix_neither_exempts_a_request_nor_gives_it_a_new_counter(framework):
    asked = await MOUNTABLE[framework]([], "HEAD", "/hello", "/static", skip=["/static/*"])
    assert asked == ("0", ["GET /hello"])


@pytest.mark.parametrize("framework", FRAMEWORKS)
async def test_skip_covers_head_and_no_doubtful_spelling(framework):
    ask = partial(FRAMEWORKS[framework], [], skip=["GET /hello"])
    assert await ask("HEAD", "/hello") == ("0", [])
    assert (await ask("GET", "//hello"))[1] == ["GET /hello"]
