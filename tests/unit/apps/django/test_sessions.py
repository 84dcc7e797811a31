"""The session engine, in a process with its own settings. `tests/programs/django` runs it in a whole site."""

import sys

import pytest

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


SETTINGS = """
import sys
from django.conf import settings

backend = "kvstore.apps.django.cache.KvCache"
caches = {alias: {"BACKEND": backend, "LOCATION": at} for alias, at in zip(["default", "s"], sys.argv[1:])}
settings.configure(CACHES=caches, SESSION_ENGINE="kvstore.apps.django.sessions", SESSION_CACHE_ALIAS="s")
"""
AT_A_FULL_QUOTA = """
from kvstore.apps.django.sessions import SessionStore
from kvstore.client import Client, QuotaExceeded

session = SessionStore()
session["user"] = "ann"
session.save()
with Client.from_env(timeout=60) as kv:
    kv.fetch("PUT", "/v1/quotas/sessions", {"prefix": "s/", "max_bytes": 1})
session["cart"] = "x" * 100
try:
    session.save()
except QuotaExceeded:
    print(SessionStore(session.session_key).load())
"""
RACES = """
import asyncio
from django.contrib.sessions.backends import cache
from django.contrib.sessions.backends.base import UpdateError
from kvstore.apps.django.sessions import SessionStore
from kvstore.client import TooLarge

class LogsOutWhileItIsSaved:
    def __reduce__(self):
        SessionStore(cookie).flush()
        return list, ()

def outcome(engine, save, value):
    global cookie
    session = engine()
    session["user"] = "ann"
    save(session)
    cookie, session["cart"] = session.session_key, value
    try:
        save(session)
    except (UpdateError, TooLarge) as error:
        return type(error).__name__, *engine(cookie).keys()
    return "saved", *engine(cookie).keys()

for save in (SessionStore.save, lambda session: asyncio.run(session.asave())):
    for value in ("x" * 1_000_000, LogsOutWhileItIsSaved(), "x" * 2_000_000):
        print(*outcome(SessionStore, save, value))
print(*outcome(cache.SessionStore, cache.SessionStore.save, "x" * 2_000_000))
"""
CHECK = """
import django
from django.core.checks import run_checks
from django.core.exceptions import ImproperlyConfigured

django.setup()
try:
    run_checks()
except ImproperlyConfigured as error:
    print(error)
"""


def test_a_save_undoes_no_logout_and_a_refused_one_logs_nobody_out():
    with LiveCluster(1) as cluster:
        environment = {"KVCTL_ENDPOINTS": cluster.endpoints[0], "KVCTL_TIMEOUT": "60"}
        printed = output_of(sys.executable, "-c", SETTINGS + RACES, "c/", "s/", **environment)
    assert printed.splitlines() == [*["saved user cart", "UpdateError", "TooLarge user"] * 2, "TooLarge user"]


def test_a_session_outlasts_a_change_that_a_full_quota_refuses(monkeypatch):
    monkeypatch.setattr("kvstore.node.meta.access.IN_FORCE_S", 0.06)
    with LiveCluster(1) as cluster:
        program = SETTINGS + AT_A_FULL_QUOTA
        printed = output_of(sys.executable, "-c", program, "c/", "s/", KVCTL_ENDPOINTS=cluster.endpoints[0])
    assert printed.strip() == "{'user': 'ann'}"


@pytest.mark.parametrize(
    ("cache", "sessions", "fails"), [("a/", "a/", True), ("a/", "a/s/", True), ("a/c/", "a/", False)]
)
def test_the_check_fails_if_clearing_a_cache_would_delete_the_sessions(cache, sessions, fails):
    printed = output_of(
        sys.executable, "-c", SETTINGS + CHECK, cache, sessions, KVCTL_ENDPOINTS="127.0.0.1:7401"
    )
    assert ("log everybody out" in printed) == fails


CLEARING = """
from django.core.cache import caches
from django.core.exceptions import ImproperlyConfigured
from kvstore.apps.django.sessions import SessionStore

for settings.SESSION_CACHE_ALIAS in "default", "s":
    session = SessionStore()
    session["user"] = "ann"
    session.save()
    try:
        caches[settings.SESSION_CACHE_ALIAS].clear()
    except ImproperlyConfigured:
        print("refused", end=" ")
    print(SessionStore(session.session_key).get("user"))
"""


def test_only_clearing_the_sessions_own_cache_logs_everybody_out():
    with LiveCluster(1) as cluster:
        environment = {"KVCTL_ENDPOINTS": cluster.endpoints[0], "KVCTL_TIMEOUT": "60"}
        printed = output_of(sys.executable, "-c", SETTINGS + CLEARING, "c/", "s/", **environment)
    assert printed.splitlines() == ["refused ann", "None"]
