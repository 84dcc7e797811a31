"""An application with an entry for each host. FIRST_USE says whether it uses the store at import."""

import json
import logging
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import cache

from kvstore.apps import Cache, Experiments, Limiter, NearCache
from kvstore.client import Client

NAME = os.environ["GUEST"]
kv = Client(os.environ["STORE"], timeout=60)


@cache
def applications():
    return Limiter(kv), Experiments(kv), NearCache(kv, prefix="settings/")


def use():
    limiter, flags, near = applications()
    with kv.lock(NAME, ttl=60):
        jobs = kv.queue(NAME)
        jobs.put("v")
        jobs.take().ack()
    assert limiter.check(user=NAME, timeout=60).allowed
    assert flags.variant("new", user=NAME).name == "on"
    assert near.get("settings/colour") == b"red"
    return kv.incr(NAME).value


def serve(what):
    if what == "/count":
        names = sorted(each.name for each in threading.enumerate() if each.name.startswith("kvstore"))
        threads, files = (len(os.listdir(f"/proc/self/{each}")) for each in ("task", "fd"))
        return {"names": names, "threads": threads, "files": files}
    if what == "/load":
        load = Cache(1).get_or_load
        with ThreadPoolExecutor(2) as callers:
            return list(callers.map(lambda key: load(key, lambda _: time.sleep(0.05) or "v"), "kk"))
    return kv.get("settings/colour").text if what == "/get" else use()


def wsgi(environ, start_response):
    body = json.dumps(serve(environ["PATH_INFO"])).encode()
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [body]


async def asgi(scope, receive, send):
    body = json.dumps(serve(scope["path"])).encode()
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": body})


def django():
    from django.conf import settings
    from django.core.wsgi import get_wsgi_application

    settings.configure(LOGGING={"version": 1, "handlers": {"audit": {"()": handler}}})
    get_wsgi_application()
    return wsgi


def handler():
    use()
    return logging.NullHandler()


def celery(broker):
    from celery import Celery

    app = Celery(broker=broker, backend=broker)
    app.task(name="serve")(serve)
    app.worker_main(["worker", "--pool=prefork", "--concurrency=1", "--without-mingle", "--without-gossip"])


if os.environ["FIRST_USE"] == "import":
    use()
