"""A public route must not be rewritten to a path that otherwise needs a token."""

import re

import pytest

from kvstore.base.config import ConfigError
from kvstore.gateway.config.reading import parse

BACKENDS = """backends:
  site: {urls: ["http://site"]}
  twin: {urls: ["http://spare", "http://SITE:80/"]}
  orders: {urls: ["http://site/orders"]}
  files: {urls: ["http://files"]}
"""


def public(match, strip=None, backend="site", more=""):
    return protected(match, strip, backend, f"auth: none, {more}")


def protected(match, strip=None, backend="site", more=""):
    return f'{{match: "{match}", backend: {backend}, {f"strip_prefix: {strip!r}, " if strip else ""}{more}}}'


def read(routes):
    return parse(f"{BACKENDS}routes: [{', '.join(routes)}]", "gateway.yaml", {})


@pytest.mark.parametrize(
    ("routes", "free", "guarded"),
    [
        ([public("GET /public/*", "/public"), protected("/*")], "GET /public/*", "GET /*"),
        ([public("/p/*", "/p", "twin"), protected("POST /café/{id}")], "POST /p/café/*", "POST /café/*"),
        ([protected("/orders/*"), public("/*", backend="orders")], "GET /*", "GET /orders/*"),
        ([public("/{lang}/p/a", "/{lang}/p"), protected("/api/*", "/api")], "GET /*/p/a", "GET /api/a"),
        ([protected("/a/*"), protected("/p/a/{id}"), public("/p/*", "/p")], "GET /p/a/*/*", "GET /a/*/*"),
        ([public("GET /p/*", "/p"), protected("HEAD /a")], "HEAD /p/a", "HEAD /a"),
        (
            [public("/p/*", "/p", more="host: '*.example'"), protected("/a", more="host: api.example")],
            "GET /p/a",
            "GET /a",
        ),
    ],
)
def test_a_way_around_a_token_is_refused_with_an_example(routes, free, guarded):
    message = f"{free!r} needs no token, and reaches the same path of the backend as {guarded!r}"
    with pytest.raises(ConfigError, match=re.escape(message)):
        read(routes)


@pytest.mark.parametrize(
    "routes",
    [
        [public("GET /public/*"), protected("/*")],
        [protected("/orders/*"), public("/*")],
        [protected("/api/*", "/api"), public("/*", backend="files")],
        [protected("/api/*", "/api"), public("/static/*"), public("/")],
        [protected("/a/*", backend="orders"), public("/*", backend="orders")],
        [public("/p/*", "/p", "files"), protected("/*")],
        [public("GET /p/*", "/p"), protected("POST /*")],
        [public("/p/*", "/p", more="host: a.example"), protected("/*", more="host: b.example")],
        [public("/api/health", "/api"), protected("/api/*", "/api")],
        [public("/p/docs/*", "/p"), public("/docs/*"), protected("/*")],
        [protected("/p/a/*", "/p"), public("/p/*", "/p"), protected("/a/*")],
        [public("/p/{id}", "/p"), protected("/a/b")],
    ],
)
def test_other_public_routes_are_accepted(routes):
    assert not [each for each in read(routes).warnings() if "needs no token" in each]


@pytest.mark.parametrize(
    ("route", "free", "guarded"),
    [
        (protected("/api/*", "/api"), "GET /*", "GET /api/*"),
        (protected("POST /a/{id}", backend="orders"), "POST /orders/a/*", "POST /a/*"),
    ],
)
def test_a_plain_public_route_to_where_a_protected_one_is_rewritten_gets_one_warning(route, free, guarded):
    [warning] = [each for each in read([route, public("/*")]).warnings() if "needs no token" in each]
    assert warning.startswith(f"routes[1]: {free!r} needs no token")
    assert repr(guarded) in warning
