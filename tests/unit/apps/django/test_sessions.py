"""The session engine, in a process with its own settings. `tests/programs/django` runs it in a whole site."""

import sys

from tests.programs.running import output_of
from tests.support.live_cluster import LiveCluster

PROGRAM = """
import asyncio
from importlib import import_module

from django.conf import settings
from kvstore.client import Unavailable

entry = {"BACKEND": "kvstore.apps.django.cache.KvCache", "LOCATION": "a/", "OPTIONS": {"patient": False}}
settings.configure(CACHES={"default": entry})

def outcome(engine, load):
    session = import_module(engine).SessionStore("x" * 32)
    try:
        return load(session), session.session_key
    except Unavailable:
        return "raised", session.session_key == "x" * 32

print(*outcome("django.contrib.sessions.backends.cache", lambda session: session.load()))
print(*outcome("kvstore.apps.django.sessions", lambda session: session.load()))
print(*outcome("kvstore.apps.django.sessions", lambda session: asyncio.run(session.aload())))
"""


def test_in_an_outage_it_raises_and_keeps_the_key_that_djangos_engine_forgets():
    with LiveCluster(1) as cluster:
        [endpoint] = cluster.endpoints
        cluster.stop()
        printed = output_of(sys.executable, "-c", PROGRAM, KVCTL_ENDPOINTS=endpoint)
    assert printed.splitlines() == ["{} None", "raised True", "raised True"]
