"""Runs the tests of Django's source distribution that apply to any backend, on ours and with our session
engine: `python -m tests.programs.django.own_tests`, with KVCTL_ENDPOINTS."""

import sys
import unittest

import django
from django.conf import settings
from django.test import TestCase, override_settings
from django.test.runner import DiscoverRunner

from tests.programs import installed

OURS = {"BACKEND": "kvstore.apps.django.cache.KvCache", "LOCATION": "django/"}
LEFT_OUT = {
    # The store has no eviction.
    *("test_cull", "test_zero_cull", "test_cull_delete_when_store_empty"),
    # Two tests of the middleware need the timing of a cache in memory. One expects a page to be gone at the
    # very moment of its timeout, and the other fails if the machine stalls for a second.
    *("test_cache_page_timeout", "test_view_decorator"),
}

sys.path.insert(0, str(installed.source_of("django") / "tests"))
settings.configure(
    SECRET_KEY="test",
    USE_TZ=False,
    DEFAULT_AUTO_FIELD="django.db.models.AutoField",
    LANGUAGE_CODE="en",
    INSTALLED_APPS=["cache", "sessions_tests", "django.contrib.sessions"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3"}},
    TEMPLATES=[{"BACKEND": "django.template.backends.django.DjangoTemplates"}],
    CACHES={"default": OURS},
)
django.setup()

# These need the settings.
from cache import tests as caching  # noqa: E402
from sessions_tests import tests as sessions  # noqa: E402

from kvstore.apps.django.sessions import SessionStore  # noqa: E402


@override_settings(CACHES=caching.caches_setting_for_tests(OURS, exclude={"cull", "zero_cull"}))
class Backend(caching.BaseCacheTests, TestCase):
    pass


class Sessions(sessions.CacheSessionTests):
    backend = SessionStore


def on_our_backend(case):
    """Each of the class's caches keeps its other settings, and those with one location still share it."""
    caches = {
        alias: entry | OURS | {"LOCATION": f"django/{entry.get('LOCATION', 'default')}/"}
        for alias, entry in case._overridden_settings["CACHES"].items()
    }
    return override_settings(CACHES=caches)(type(case.__name__, (case,), {}))


PAGES = [
    *(caching.CacheUtils, caching.PrefixedCacheUtils, caching.CacheHEADTest, caching.CacheI18nTest),
    *(caching.PrefixedCacheI18nTest, caching.CacheMiddlewareTest, caching.TestWithTemplateResponse),
]
CASES = [Backend, Sessions, sessions.CacheDBSessionTests, *map(on_our_backend, PAGES)]


class Runner(DiscoverRunner):
    def build_suite(self, *_, **__):
        names_of = unittest.defaultTestLoader.getTestCaseNames
        return unittest.TestSuite(
            case(name) for case in CASES for name in names_of(case) if name not in LEFT_OUT
        )


if __name__ == "__main__":
    sys.exit(Runner(verbosity=2).run_tests([]))
