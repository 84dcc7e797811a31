"""Rate limiters, caches and experiments for your own programs, with or without a cluster.

    from kvstore.apps import AsyncLimiter, Limiter, LimitASGI

    Limiter("100/minute").allow("ann")                                          # in this process
    verdict = await AsyncLimiter(kv).check(user="ann", endpoint="POST /api/x")  # across the cluster
    app = LimitASGI(app, AsyncLimiter(kv))

The modules:

    limiter                              a rate limiter for one process
    async_limiter, blocking_limiter      limiters for the cluster's policies; `base_limiter` asks the cluster
                                         for both, and `shared_limits` has their logic
    asgi, wsgi, aiohttp_middleware       rate-limiting middleware
    flask_limits, django_limits,         limits that see the framework's user; `request_limiter` has the
    fastapi_limits                       logic of these and of the middlewares
    limits_storage                       a backend for `limits`, flask-limiter and slowapi
    caches, near_caches, shared_caches   caches in one process, in front of the store, and in the cluster
    experiments, flag_overrides          flags and the variants of users, and their values in tests
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING

from kvstore.apps.limiter import Limiter

if TYPE_CHECKING:
    from kvstore.apps.aiohttp_middleware import limit_aiohttp
    from kvstore.apps.asgi import LimitASGI
    from kvstore.apps.async_limiter import AsyncLimiter
    from kvstore.apps.caches import Cache
    from kvstore.apps.django_limits import LimitDjango as LimitDjango
    from kvstore.apps.django_limits import limit_django as limit_django
    from kvstore.apps.experiments import AsyncExperiments, Experiments
    from kvstore.apps.fastapi_limits import LimitExceeded as LimitExceeded
    from kvstore.apps.fastapi_limits import limit_fastapi as limit_fastapi
    from kvstore.apps.flag_overrides import override_flags
    from kvstore.apps.flask_limits import limit_flask as limit_flask
    from kvstore.apps.near_caches import AsyncNearCache, NearCache
    from kvstore.apps.shared_caches import AsyncSharedCache, SharedCache
    from kvstore.apps.verdict import Verdict
    from kvstore.apps.wsgi import LimitWSGI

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
    "AsyncExperiments": "experiments",
    "AsyncLimiter": "async_limiter",
    "AsyncNearCache": "near_caches",
    "AsyncSharedCache": "shared_caches",
    "Cache": "caches",
    "Experiments": "experiments",
    "LimitASGI": "asgi",
    "LimitWSGI": "wsgi",
    "NearCache": "near_caches",
    "SharedCache": "shared_caches",
    "Verdict": "verdict",
    "limit_aiohttp": "aiohttp_middleware",
    "override_flags": "flag_overrides",
    # Not in `__all__`, so that `import *` needs no framework.
    "LimitDjango": "django_limits",
    "LimitExceeded": "fastapi_limits",
    "limit_django": "django_limits",
    "limit_fastapi": "fastapi_limits",
    "limit_flask": "flask_limits",
}
"""The module of each name that is imported on first use. Importing late means that a program with only a
local `Limiter` does not load the client."""

if not TYPE_CHECKING:  # otherwise a type checker would accept any name, even a misspelt one
    if not (sys.modules.get("aiohttp") or find_spec("aiohttp")):  # kvstore-client does not require it
        __all__.remove("limit_aiohttp")

    def __getattr__(name):
        if name not in _FIRST_USED:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(f"kvstore.apps.{_FIRST_USED[name]}"), name)
