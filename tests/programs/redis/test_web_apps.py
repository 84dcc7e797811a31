"""The sessions and caches of Django and Flask."""

import sys
from itertools import count

import flask
import pytest
import redis
from flask_caching import Cache
from flask_session import Session

from chaos.targets.local import PROJECT
from tests.programs.running import Program, eventually


@pytest.mark.parametrize(
    "backend", ["django.core.cache.backends.redis.RedisCache", "django_redis.cache.RedisCache"]
)
def test_django_keeps_sessions_pages_and_values(server, backend):
    command = [sys.executable, "-m", "tests.programs.redis.django_site", backend, server.url]
    with Program(command, cwd=PROJECT) as site:
        assert site.lines(1) == ["ready"]
        server.disturb()
        print(file=site.process.stdin, flush=True)
        assert site.lines(1) == ["done"]


def test_flask_keeps_sessions_pages_and_values(server):
    app, renderings = flask.Flask(__name__), count(1)
    app.config.update(SESSION_TYPE="redis", SESSION_REDIS=redis.from_url(server.url))
    Session(app)
    cache = Cache(app, config={"CACHE_TYPE": "RedisCache", "CACHE_REDIS_URL": server.url})

    @app.get("/visit")
    def visit():
        flask.session["visits"] = flask.session.get("visits", 0) + 1
        return str(flask.session["visits"])

    @app.get("/page")
    @cache.cached(600)
    def page():
        return str(next(renderings))

    @cache.memoize(600)
    def price(article):
        return article, next(renderings)

    ann, bob = app.test_client(), app.test_client()
    assert [each.get("/visit").text for each in (ann, ann, bob)] == ["1", "2", "1"]
    assert (ann.get("/page").text, price("tea")) == ("1", ("tea", 2))
    assert cache.add("once", "first")

    server.disturb()

    assert [cache.cache.inc("count", 2) for _ in range(2)] == [2, 4]
    assert (ann.get("/visit").text, bob.get("/page").text, price("tea")) == ("3", "1", ("tea", 2))
    cache.delete_memoized(price)
    assert price("tea") == ("tea", 3)
    assert not cache.add("once", "second")
    assert cache.get_many("once", "none") == ["first", None]
    cache.set("brief", 1, timeout=1)
    eventually(lambda: not cache.has("brief"))
    cache.clear()
    assert (bob.get("/page").text, bob.get("/visit").text) == ("4", "2")
