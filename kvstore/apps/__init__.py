"""Rate limiters, caches and experiments for your own programs, with or without a cluster.

    from kvstore.apps import AsyncLimiter, Limiter, LimitASGI

    Limiter("100/minute").allow("ann")                                          # in this process
    verdict = await AsyncLimiter(kv).check(user="ann", endpoint="POST /api/x")  # across the cluster
    app = LimitASGI(app, AsyncLimiter(kv))

The packages:

    limits           rate limiters, for one process or for the cluster's policies
    web              those limiters as middlewares, and in Flask, Django and FastAPI
    limits_storage   a backend for the `limits` library, flask-limiter and slowapi
    caches           caches in one process, in front of the store, and in the cluster
    django           a cache backend and a session engine for Django
    flags            feature flags and experiments, and their values in tests

Loggers are named explicitly, because programs configure them by these names.
"""

import sys
from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING

from kvstore.apps.limits.limiter import Limiter

if TYPE_CHECKING:
    from kvstore.apps.caches.local import Cache
    from kvstore.apps.caches.local import CacheStats as CacheStats
    from kvstore.apps.caches.near import AsyncNearCache, NearCache
    from kvstore.apps.caches.shared import AsyncSharedCache, SharedCache
    from kvstore.apps.flags.experiments import AsyncExperiments, Experiments
    from kvstore.apps.flags.exposures import Exposure as Exposure
    from kvstore.apps.flags.overrides import override_flags
    from kvstore.apps.limits.async_limiter import AsyncLimiter
    from kvstore.apps.limits.blocking_limiter import BlockingLimiter as BlockingLimiter
    from kvstore.apps.verdict import Verdict
    from kvstore.apps.web.aiohttp_middleware import limit_aiohttp
    from kvstore.apps.web.asgi import LimitASGI
    from kvstore.apps.web.django_limits import LimitDjango as LimitDjango
    from kvstore.apps.web.django_limits import limit_django as limit_django
    from kvstore.apps.web.fastapi_limits import LimitExceeded as LimitExceeded
    from kvstore.apps.web.fastapi_limits import limit_fastapi as limit_fastapi
    from kvstore.apps.web.flask_limits import limit_flask as limit_flask
    from kvstore.apps.web.request_limiter import RequestLimiter as RequestLimiter
    from kvstore.apps.web.wsgi import LimitWSGI
    from kvstore.rules.experiments.experiment import Variant as Variant

__all__ = [
    "AsyncExperiments",
    "AsyncLimiter",
    "AsyncNearCache",
    "AsyncSharedCache",
    "Cache",
    "Experiments",
    "LimitASGI",
    "LimitWSGI",
    "Limiter",
    "NearCache",
    "SharedCache",
    "Verdict",
    "limit_aiohttp",
    "override_flags",
]

_FIRST_USED = {
    "AsyncExperiments": "flags.experiments",
    "AsyncLimiter": "limits.async_limiter",
    "AsyncNearCache": "caches.near",
    "AsyncSharedCache": "caches.shared",
    "Cache": "caches.local",
    "Experiments": "flags.experiments",
    "LimitASGI": "web.asgi",
    "LimitWSGI": "web.wsgi",
    "NearCache": "caches.near",
    "SharedCache": "caches.shared",
    "Verdict": "verdict",
    "limit_aiohttp": "web.aiohttp_middleware",
    "override_flags": "flags.overrides",
    # For annotations. Not in `__all__`, so that `import *` replaces no name of a program.
    "BlockingLimiter": "limits.blocking_limiter",
    "CacheStats": "caches.local",
    "Exposure": "flags.exposures",
    "RequestLimiter": "web.request_limiter",
    "Variant": "flags.experiments",
    # Not in `__all__`, so that `import *` needs no framework.
    "LimitDjango": "web.django_limits",
    "LimitExceeded": "web.fastapi_limits",
    "limit_django": "web.django_limits",
    "limit_fastapi": "web.fastapi_limits",
    "limit_flask": "web.flask_limits",
}
"""The module of each name that is imported on first use. Importing late means that a program with only a
local `Limiter` does not load the client."""

if not TYPE_CHECKING:  # otherwise a type checker would accept any name, even a misspelt one
    # The package kvstore-client can be installed without aiohttp.
    if not (sys.modules.get("aiohttp") or find_spec("aiohttp")):
        __all__.remove("limit_aiohttp")

    def __getattr__(name):
        if name not in _FIRST_USED:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(f"kvstore.apps.{_FIRST_USED[name]}"), name)
