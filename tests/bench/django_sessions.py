"""Compares a session's read and write on three nodes with django-redis on one redis-server that syncs:

    python -m tests.bench.django_sessions [--rounds 7] [--seconds 1]

One thread does what Django's middleware does for a request: it loads one of 1,000 sessions of about 300
bytes, and for a write changes and saves it. A save checks that the session still exists, so a write is two
gets and a put. The systems take turns, and the medians of the rounds are printed.
"""

import argparse
import os
import statistics
import tempfile
import time
from itertools import cycle
from pathlib import Path

import django
from django.conf import settings
from django.contrib.sessions.backends import cache

from kvstore.apps.django import sessions
from tests.support.local_cluster import served_cluster
from tests.support.real_redis import listening_redis

ENGINES = {"kvstore": sessions, "django-redis": cache}
SESSION_COUNT = 1000
CONTENT = {"_auth_user_id": "1234", "_auth_user_hash": "h" * 64, "cart": "c" * 150, "visits": 0}


def read(session):
    assert session["_auth_user_id"]


def write(session):
    session["visits"] += 1
    session.save()


def engine_of(system):
    settings.SESSION_CACHE_ALIAS = system
    return ENGINES[system].SessionStore


def new_session_key(engine):
    session = engine()
    session.update(CONTENT)
    session.save()
    return session.session_key


def median_ms(engine, keys, use, seconds):
    times_s, end = [], time.perf_counter() + seconds
    while (began := time.perf_counter()) < end:
        use(engine(next(keys)))
        times_s.append(time.perf_counter() - began)
    return statistics.median(times_s) * 1000


def measure(round_count, seconds):
    keys = {each: cycle([new_session_key(engine_of(each)) for _ in range(SESSION_COUNT)]) for each in ENGINES}
    for use in (read, write):
        rounds = [
            [median_ms(engine_of(each), keys[each], use, seconds) for each in ENGINES]
            for _ in range(round_count)
        ]
        ours_ms, theirs_ms = map(statistics.median, zip(*rounds, strict=True))
        ratios = [ours / theirs for ours, theirs in rounds]
        print(
            f"{use.__name__}: kvstore {ours_ms:.2f} ms, django-redis {theirs_ms:.2f} ms, "
            f"{statistics.median(ratios):.1f} times as long ({min(ratios):.1f} to {max(ratios):.1f})"
        )


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--seconds", type=float, default=1.0)
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(dir="/var/tmp") as directory,
        served_cluster(Path(directory), shards=4) as cluster,
        listening_redis("--dir", directory, "--appendonly", "yes", "--appendfsync", "always") as redis,
    ):
        os.environ["KVCTL_ENDPOINTS"] = ",".join(cluster.client.values())
        caches = {
            "kvstore": {"BACKEND": "kvstore.apps.django.cache.KvCache", "LOCATION": "django/sessions/"},
            "django-redis": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": redis.url},
        }
        settings.configure(CACHES=caches)
        django.setup()
        measure(options.rounds, options.seconds)


if __name__ == "__main__":
    main()
