"""Reading gateway.yaml and the environment, and the error messages for mistakes."""

import re
from pathlib import Path

import pytest

from kvstore.base.config import ConfigError
from kvstore.gateway.config.reading import parse
from kvstore.gateway.settings import Settings, origin_of

USERS = "backends: {users: {urls: ['http://users']}}\n"
ROUTE = "routes: [{match: /a, backend: users, auth: none}]\n"


def test_a_fallback_keeps_its_text_and_required_stays_a_boolean():
    sections = (
        "{a: {backend: users, path: /a, required: yes}, "
        "no: {backend: users, path: /b, fallback: {country: 'NO', zip: '01067', on: 2027-01-31, up: false}}}"
    )
    settings = parse(f"{USERS}auth: none\npages: {{/p: {{sections: {sections}}}}}", "gateway.yaml", {})
    found = settings.pages["/p"].sections
    assert found["a"].required is True
    assert found["no"].fallback == {"country": "NO", "zip": "01067", "on": "2027-01-31", "up": False}
    with pytest.raises(ConfigError, match=r"fallback\.up: .* 'off' is ambiguous"):
        parse(f"{USERS}auth: none\npages: {{/p: {{sections: {sections.replace('false', 'off')}}}}}", "f", {})


def test_environment_alone_is_enough():
    environment = {
        "KVGATEWAY_STORE": "127.0.0.1:7401",
        "KVGATEWAY_ROUTES": "/api/v1/*=http://127.0.0.1:9000, POST /x=http://b:1",
        "KVGATEWAY_AUTH": "none",
        "KVGATEWAY_SERVICE_HOST": "10.0.0.1",
        "KVGATEWAY_LISTN": "x",
    }
    settings = parse(None, "environment", environment)
    assert [(each.match, each.backend) for each in settings.routes] == [
        ("/api/v1/*", "http://127.0.0.1:9000"),
        ("POST /x", "http://b:1"),
    ]
    assert settings.backends["http://b:1"].urls == ("http://b:1",)
    assert settings.store == ("127.0.0.1:7401",)
    assert settings.warnings() == [
        "KVGATEWAY_LISTN sets nothing: did you mean KVGATEWAY_LISTEN?",
    ]


def test_environment_overrides_the_file():
    settings = parse(
        "listen: '127.0.0.1:1'\njwt: {keys: a, issuer: b, audience: api}\n" + USERS + ROUTE,
        "gateway.yaml",
        {
            "KVGATEWAY_LISTEN": "127.0.0.1:2",
            "KVGATEWAY_JWT_KEYS": "c",
            "KVGATEWAY_JWT_ALGORITHMS": "RS256, ES256",
        },
    )
    assert settings.listen == "127.0.0.1:2"
    assert (settings.jwt.keys, settings.jwt.issuer, settings.jwt.algorithms) == ("c", "b", ("RS256", "ES256"))


def test_the_admin_port_is_private_by_default():
    assert parse(USERS + ROUTE, "gateway.yaml", {}).admin == "127.0.0.1:8081"


def test_a_setting_without_a_value_is_refused():
    with pytest.raises(ConfigError, match="address_limit: has no value"):
        parse("address_limit:\n" + USERS + ROUTE, "gateway.yaml", {})


def test_durations_are_written_as_people_write_them():
    settings = parse(
        USERS.replace("}}", ", timeout: 750ms, breaker: {open: 1m}}}") + ROUTE, "gateway.yaml", {}
    )
    assert settings.backends["users"].timeout == 0.75
    assert settings.backends["users"].breaker.open == 60


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("[]", "expected a mapping with backends and routes, found a list"),
        ("", "expected routes or pages: there is nothing to serve"),
        ("lisen: x", "no such setting 'lisen': did you mean 'listen'?"),
        ("listen: true", "listen: expected a string, found True: put it in quotes"),
        ("listen: x", 'listen: expected "host:port" or "[v6]:port", found \'x\''),
        (
            "address_limit: '5'",
            'address_limit: expected a limit like "100/second": period is missing',
        ),
        (
            "store: ['a:b']",
            "store: endpoint 'a:b': expected HOST:PORT, or [ADDRESS]:PORT for IPv6; commas between several",
        ),
        ("tls: {}", "tls: expected 'certificate', which is missing"),
        ("store: ['a:1', 'https://b:1']", "store: either all endpoints begin with https://, or none"),
        (
            "store: ['http://a:1']\nstore_tls: ca.crt",
            "store_tls: expected addresses in store, with https:// or without a scheme",
        ),
        (
            "store: ['a:1']\nstore_tls: {key: k}",
            "store_tls: expected the certificate that belongs to the key",
        ),
        ("store_tls: {cs: k}", "store_tls: no such setting 'cs': known are ca, certificate, key"),
        ("store_token: secret", "store_token: expected a token like kv_..., as `kvctl user add` prints it"),
        ("passport_keys: a", "passport_keys: no such setting"),
        (
            "trusted_proxies: [x]",
            "trusted_proxies[0]: expected a network like \"10.0.0.0/8\", found 'x'",
        ),
        ("backends: {u: {}}", "backends.u: expected 'urls', which is missing"),
        ("backends: {u: {urls: []}}", "backends.u.urls: expected at least one URL"),
        (
            "backends: {u: {urls: ['http://a?b']}}",
            'backends.u.urls[0]: expected a URL like "http://users:9000", '
            "found 'http://a?b': the query comes from the request",
        ),
        (
            "backends: {u: {urls: ['http://a'], timeout: 2x}}",
            'backends.u.timeout: expected a duration like "750ms", "2s" or "1m", found \'2x\'',
        ),
        (
            "backends: {u: {urls: ['http://a'], breaker: {failures: x}}}",
            "backends.u.breaker.failures: expected an integer, found 'x'",
        ),
        (
            USERS + "routes: [{match: /a, backend: user, auth: none}]",
            "routes[0].backend: expected the name of a backend, found 'user'; there are: users",
        ),
        (
            USERS + "routes: [{match: /a, backend: users, auth: basic}]",
            "routes[0].auth: expected one of 'token', 'jwt', 'none', found 'basic'",
        ),
        (
            USERS + "routes: [{match: /a, backend: users, auth: jwt}]",
            "routes[0].auth: expected 'jwt' with its keys in this file, which is missing",
        ),
        (
            USERS + "routes: [{match: /a, backend: users, idempotency: optional}]",
            "routes[0].idempotency: expected store, and auth: token or jwt: keys are per caller",
        ),
        (
            USERS + "pages: {/home: {sections: {a: {backend: users, path: x}}}}",
            "pages./home.sections.a.path: expected a path like \"/top\", found 'x'",
        ),
    ],
)
def test_mistakes_are_named(content, message):
    with pytest.raises(ConfigError) as refused:
        parse(content, "gateway.yaml", {})
    assert str(refused.value) == f"gateway.yaml: {message}"


def test_secrets_are_not_in_messages():
    with pytest.raises(ConfigError) as refused:
        parse(None, "environment", {"KVGATEWAY_PASSPORT_KEYS": "a:short-secret"})
    assert "short-secret" not in str(refused.value)


@pytest.mark.parametrize(
    ("url", "origin"),
    [
        ("http://users", "http://users:80"),
        ("https://users/", "https://users:443"),
        ("http://[::1]:9000", "http://[::1]:9000"),
    ],
)
def test_urls_get_their_port(url, origin):
    assert origin_of(url) == origin


@pytest.mark.parametrize(
    "url", ["users:9000", "ftp://a", "http://", "http://a:x", "http://u:p@a", "http://a?b"]
)
def test_urls_that_are_no_origins_are_refused(url):
    with pytest.raises(ValueError, match="expected a URL"):
        origin_of(url)


def test_example_of_the_manual_is_good():
    page = (Path(__file__).parents[4] / "docs/gateway/reference.md").read_text(encoding="utf-8")
    [example] = re.findall(r"^```yaml\n(.*?)^```", page, re.DOTALL | re.MULTILINE)
    settings = parse(example, "gateway.yaml", {})
    assert settings.warnings() == []
    assert settings.pages["/home"].sections["ads"].fallback == []


def test_all_settings_at_the_top_but_two_may_be_empty():
    names = set(Settings.__struct_fields__) - {*Settings.NOT_IN_FILE, "address_limit", "without_policies"}
    text, routes = "".join(f"{name}:\n" for name in sorted(names)), {"KVGATEWAY_ROUTES": "/*=http://b"}
    assert parse(text, "gateway.yaml", routes).passport == "signed"
