"""Settings of routes and backends that cannot take effect are refused by name."""

from contextlib import nullcontext

import pytest

from kvstore.base.config import ConfigError
from kvstore.gateway.config.reading import parse
from tests.support.gateway import gateway, to


@pytest.mark.parametrize(
    ("route", "said"),
    [
        ("host: 'a.example:80'", "host: expected a name"),
        ("host: 'https://a.example'", "host: expected a name"),
        ("host: ''", "host: expected a name"),
        ("host: ", "host: expected a string"),
        ("strip_prefix: ", "strip_prefix: expected a string"),
        ("pass_token: true", "pass_token: expected auth: token or jwt"),
        ("strip_prefix: /ap", "strip_prefix: expected the first segments"),
        ("strip_prefix: api", "strip_prefix: expected the first segments"),
        ("strip_prefix: /api/*", "strip_prefix: expected the first segments"),
        ("body_bytes_max: 1MB", 'body_bytes_max: expected a size like "64KiB"'),
        ("request_headers: {set: {Content-Length: 1}}", "Content-Length cannot be set or removed"),
        ("request_headers: {set: {X_Passport: a}}", "X_Passport cannot be set or removed"),
        ("request_headers: {remove: [x-forwarded-for]}", "x-forwarded-for cannot be set or removed"),
        ("request_headers: {set: {Host: a}}", "preserve_host"),
        ("response_headers: {remove: [Transfer-Encoding]}", "Transfer-Encoding cannot be set or removed"),
        ("cors: {origins: ['*']}, response_headers: {remove: [Access-Control-Max-Age]}", "cors sets it"),
        ("response_headers: {remove: ['X-*']}", "expected the name of a header"),
        ("response_headers: {set: {A: b}, remove: [a]}", "expected each header once"),
        ('response_headers: {set: {A: "b\\r\\nC: d"}}', "set.A: expected one line"),
    ],
)
def test_a_wrong_route_is_refused(route, said):
    with pytest.raises(ConfigError, match=r"routes\[0\]") as refused:
        parse(to("http://a", route=route).replace("match: /*", "match: /api/*"), "gateway.yaml", {})
    assert said in str(refused.value)


@pytest.mark.parametrize(
    ("url", "more", "said"),
    [
        ("http://a/x/../y", "", "urls[0]: the path holds a segment"),
        ("http://a/{id}", "", "urls[0]: expected a path without placeholders"),
        ("http://a", "tls: {ca: ca.crt}", "urls[0]: expected https://"),
        ("https://a", "tls: {key: a.key}", "tls: expected the certificate"),
        ("https://a", "tls: {ca: missing.crt}", "missing.crt"),
        ("http://a", "health: {path: healthz}", "health.path: expected a path"),
        ("http://a", "breaker: {statuses: [200]}", "statuses[0]: expected an integer >= 400"),
    ],
)
async def test_a_wrong_backend_is_refused(url, more, said):
    with pytest.raises(ConfigError, match=r"backends\.b\.") as refused:
        async with gateway(to(url, more=more)):
            pass
    assert said in str(refused.value)


@pytest.mark.parametrize(
    ("first", "second", "is_hidden"),
    [
        (None, "a.example", True),
        ("'*.example'", "a.example", True),
        ("A.example", "a.example", True),
        ("a.example", None, False),
        ("a.example", "b.example", False),
        ("a.example", "'*.example'", False),
    ],
)
def test_a_route_is_hidden_only_by_routes_for_all_its_hosts(first, second, is_hidden):
    hosts = (f"host: {each}" if each else "" for each in (first, second))
    routes = ", ".join(f"{{match: /*, backend: b, {host}}}" for host in hosts)
    with pytest.raises(ConfigError, match="is never taken") if is_hidden else nullcontext():
        parse(f"backends: {{b: {{urls: ['http://a']}}}}\nroutes: [{routes}]", "gateway.yaml", {})


@pytest.mark.parametrize(
    ("top", "said"),
    [
        ("cors: {origins: []}", "cors sets it"),
        ("pages: {/p: {host: 'a:80', sections: {s: {backend: b, path: /}}}}", "/p.host: expected a name"),
    ],
)
def test_the_checks_also_cover_pages_and_the_cors_at_the_top(top, said):
    route = "response_headers: {set: {Access-Control-Allow-Origin: '*'}}"
    with pytest.raises(ConfigError, match=said):
        parse(to("http://a", route=route) + top, "gateway.yaml", {})
