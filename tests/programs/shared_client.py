"""A web application and Dramatiq's actors, whose threads share one client with its limiter and caches.

As a script, it sends jobs that pass their time limits for each line of its input, and a roll call at the end.
"""

import atexit
import os
import random
import sys
import threading
import time
import uuid

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.middleware import TimeLimit, TimeLimitExceeded

from kvstore.apps import Experiments, Limiter, NearCache
from kvstore.client import Client

kv = Client(os.environ["STORE"], timeout=30)
limiter, flags, near = Limiter(kv), Experiments(kv), NearCache(kv, prefix="near/")
broker = RedisBroker(url=os.environ["BROKER"], middleware=[TimeLimit(interval=10)])
dramatiq.set_broker(broker)
all_threads, is_first = threading.Barrier(4), threading.Lock()


def lock():
    with kv.lock(f"lock{random.randrange(4)}", ttl=5):
        pass


CALLS = [
    lambda: kv.incr(f"once/{uuid.uuid4()}"),
    lambda: limiter.check(user="ann"),
    lambda: flags.is_enabled("new"),
    lambda: near.get_or_load("near/k", lambda _: "v"),
    lambda: near.delete("near/k"),
    lambda: kv.queue("q").put("v"),
    lock,
]


@dramatiq.actor
def overrun():
    try:
        # The loop ends by itself too, because Python drops an exception that arrives in a finalizer.
        until = time.monotonic() + 5
        while time.monotonic() < until:
            random.choice(CALLS)()
    except TimeLimitExceeded:
        kv.incr("interrupted")


@dramatiq.actor
def roll_call():
    all_threads.wait()
    for call in CALLS:
        call()
    kv.incr("present")


def app(environ, start_response):
    if is_first.acquire(blocking=False):
        atexit.register(leave)
    for call in CALLS:
        call()
    kv.incr("served")
    start_response("200 OK", [])
    return [b"%d" % os.getpid()]


def leave():
    with kv, kv.batch() as batch:
        for number in range(8):
            batch.put(f"left/{number}/{os.getpid()}", "")


if __name__ == "__main__":
    for _ in sys.stdin:
        for _ in range(all_threads.parties):
            overrun.send_with_options(time_limit=random.randrange(5, 60))
    for _ in range(all_threads.parties):
        roll_call.send()
