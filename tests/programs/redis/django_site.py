"""A Django site that keeps its sessions and pages in the cache, and the checks of it. Django's settings are
global, so it runs as a process: `python -m tests.programs.redis.django_site BACKEND URL`."""

import sys
from itertools import count

import django
from django.conf import settings
from django.core.cache import cache
from django.http import HttpResponse
from django.test import Client
from django.urls import path
from django.views.decorators.cache import cache_page

from tests.programs.running import eventually

BACKEND, URL = sys.argv[1:]
settings.configure(
    SECRET_KEY="test",
    ALLOWED_HOSTS=["testserver"],
    ROOT_URLCONF=__name__,
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    SESSION_ENGINE="django.contrib.sessions.backends.cache",
    CACHES={"default": {"BACKEND": BACKEND, "LOCATION": URL}},
)
django.setup()
renderings = count(1)


def visit(request):
    request.session["visits"] = request.session.get("visits", 0) + 1
    return HttpResponse(request.session["visits"])


def leave(request):
    request.session.flush()
    return HttpResponse()


@cache_page(600)
def page(request):
    return HttpResponse(next(renderings))


urlpatterns = [path(view.__name__, view) for view in (visit, leave, page)]


def main():
    ann, bob = Client(), Client()
    assert [each.get("/visit").content for each in (ann, ann, bob)] == [b"1", b"2", b"1"]
    assert ann.get("/page").content == b"1"
    cache.set_many({"count": 1, "list": [1, "é"]}, 600)
    cache.set("brief", 1, 600)
    assert cache.add("once", "first")

    input("ready\n")

    assert cache.incr("count", 4) == 5
    assert ann.get("/visit").content == b"3"
    ann.get("/leave")
    assert [each.get("/visit").content for each in (ann, bob)] == [b"1", b"2"]
    assert bob.get("/page").content == b"1"
    assert not cache.add("once", "second")
    assert cache.get_many(["once", "list", "none"]) == {"once": "first", "list": [1, "é"]}
    assert cache.touch("brief", 1)
    assert cache.touch("count", None)
    eventually(lambda: not cache.has_key("brief"))
    if BACKEND.startswith("django_redis"):
        check_django_redis()
    cache.clear()
    assert (cache.get("count"), bob.get("/page").content) == (None, b"2")
    print("done")


def check_django_redis():
    assert (cache.ttl("count"), 0 < cache.ttl("list") <= 600) == (None, True)
    with cache.lock("job", timeout=600):
        assert not cache.lock("job").acquire(blocking=False)
    cache.sadd("set-a", 1, 2, 3)
    cache.sadd("set-b", 2, 3, 4)
    assert (cache.sinterstore("set-c", "set-a", "set-b"), cache.smembers("set-c")) == (2, {2, 3})
    assert sorted(cache.iter_keys("set-*")) == ["set-a", "set-b", "set-c"]
    assert (cache.delete_pattern("set-*"), cache.keys("set-*")) == (3, [])


if __name__ == "__main__":
    main()
