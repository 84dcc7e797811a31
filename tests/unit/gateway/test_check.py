"""`kvgateway --check` refuses configurations that cannot start, or that would not work as written."""

import json
import re

import pytest

from kvstore.base.config import ConfigError
from kvstore.gateway import __main__ as main
from kvstore.gateway import server
from kvstore.gateway.config.loading import Source, load
from tests.support.shares import few_rows

GOOD = {
    "auth": "none",
    "backends": {"b": {"urls": ["http://b"]}},
    "routes": [{"match": "/*", "backend": "b"}],
}
CLAIMS = {"issuer": "id", "audience": "api"}
SECRET_KEY = {"kty": "oct", "k": "c2VjcmV0" * 6}


def routes(*matches):
    return {"routes": [{"match": each, "backend": "b"} for each in matches]}


def route(**settings):
    return {"routes": [{"match": "/*", "backend": "b", **settings}]}


def page(path, section="/x"):
    return {"pages": {path: {"sections": {"s": {"backend": "b", "path": section}}}}}


@pytest.fixture
def check(tmp_path, capsys, monkeypatch):
    """Check a valid file with the given changes; returns the exit code and the standard error."""
    monkeypatch.setattr(main, "log_to_stderr", lambda level: None)
    monkeypatch.setattr(server, "raise_limit", lambda _: None)
    (tmp_path / "jwks.json").write_text(json.dumps({"keys": [SECRET_KEY]}))

    def check(changed):
        (tmp_path / "gateway.yaml").write_text(json.dumps(GOOD | changed))
        return main.run(["--config", str(tmp_path / "gateway.yaml"), "--check"]), capsys.readouterr().err

    return check


@pytest.mark.parametrize(
    "changed",
    [
        routes("/users/me", "/users/{id}", "HEAD /a", "GET /a", "/café/*", "/*"),
        routes("/a/*", "/A/*"),
        routes("GET /files/*", "HEAD /files/*"),
        {"address_limit": "100000/minute"},
        {"backends": {"b": {"urls": ["http://my_app-1.local.", "http://[fe80::1%eth0]:1", "http://bücher"]}}},
        {"jwt": {"keys": "jwks.json", "algorithms": ["HS256"], **CLAIMS}},
        {"jwt": {"keys": "http://127.0.0.1:1/jwks?a=b", **CLAIMS}, "store": ["127.0.0.1:1"]},
    ],
)
def test_a_good_file_passes_without_a_word(check, changed):
    assert check(changed) == (0, "")


@pytest.mark.parametrize(
    ("changed", "message"),
    few_rows(
        [
            (routes("/users/:id"), "routes[0].match: '/users/:id' cannot match"),
            (routes("PSOT /a"), "PSOT is not an HTTP method"),
            (routes("TRACE /a"), "the gateway refuses TRACE"),
            (routes("/a%2Fb"), "the gateway refuses such requests"),
            (routes("/a;v=1"), "the gateway refuses such requests"),
            (
                {"routes": [*GOOD["routes"], {"match": "/admin/*", "backend": "b", "auth": "token"}]},
                "routes[1].match: '/admin/*' is never taken, because its requests go to '/*'",
            ),
            (
                {"routes": [{"match": "/a/*", "backend": "b", "auth": "token"}, *routes("/A/b")["routes"]]},
                "routes[1].match: '/A/b' differs only in case from a protected route",
            ),
            (routes("GET /home") | page("/home"), "routes[0].match: 'GET /home' is never taken"),
            (page("/users/<id>"), "pages./users/<id>: 'GET /users/<id>' cannot match"),
            (route(rewrite_cookie_paths=True), "rewrite_cookie_paths: expected strip_prefix"),
            (page("/home", "/a b"), "pages./home.sections.s.path"),
            ({"admin": "127.0.0.1:8080"}, "admin: expected another port"),
            ({"backends": {"b": {"urls": ["http://a..b"]}}}, "backends.b.urls[0]"),
            ({"backends": {"b": {"urls": ["http://b:0"]}}}, "backends.b.urls[0]"),
            ({"backends": {"b": {"urls": ["http://${HOST}:9000"]}}}, "backends.b.urls[0]"),
            ({"backends": {"b": {"urls": ["http://a,b:9000"]}}}, "backends.b.urls[0]"),
            ({"jwt": {"keys": "https://<tenant>.example/jwks", **CLAIMS}}, "jwt.keys"),
            ({"jwt": {"keys": "jwks.json", **CLAIMS}}, "no key is for signatures by RS256"),
            ({"jwt": {"keys": "http://id/a b", **CLAIMS}}, "jwt.keys"),
        ],
        6,
    ),
)
def test_what_cannot_take_effect_is_refused_by_the_check_and_at_the_start(check, tmp_path, changed, message):
    code, err = check(changed)
    assert code == 2
    assert message in err
    with pytest.raises(ConfigError, match=re.escape(message)):
        load(Source(str(tmp_path / "gateway.yaml"), {}))


@pytest.mark.parametrize(
    ("changed", "message"),
    few_rows(
        [
            ({"jwt": {"keys": "htp://id/jwks", **CLAIMS}}, "jwt.keys: expected a file, or an http(s) URL"),
            ({"jwt": {"keys": "https://id:port/jwks", **CLAIMS}}, "jwt.keys: expected a file"),
            ({"jwt": {"keys": "https://[::1/jwks", **CLAIMS}}, "jwt.keys: expected a file"),
            ({"jwt": {"keys": "a\0b", **CLAIMS}}, "jwt.keys: expected the name of a file"),
            ({"tls": {"certificate": "a\0b", "key": "k"}}, "gateway.yaml"),
            (route(sticky="header:"), "routes[0].sticky: expected cookie"),
            (route(sticky="user"), "routes[0].sticky: expected auth"),
            (route(token_from="query"), "routes[0].token_from: expected auth"),
            (route(redirect_to_slash=True), "redirect_to_slash: expected strip_prefix"),
            ({"store": [""]}, "store: expected addresses"),
            ({"listen": "a..b:80"}, "listen: expected a valid host name"),
            (page("/a b"), "pages./a b: expected a path"),
            (page("/a?b"), "pages./a?b: expected a path"),
            ({"a - at `$.b`": 1}, "no such setting 'a - at `$.b`'"),
            ({"jwt": {"keys": "k", "\ud800": 1}}, r"'\ud800' has half of a surrogate pair"),
            ({"auth": "a - at `$.b`"}, "auth: expected one of"),
            ({"auth": "\ud800"}, "gateway.yaml"),
            ({"backends": {"\x1b[2J": {}}}, r"backends.\x1b[2J: expected 'urls'"),
        ],
        4,
    ),
)
def test_what_cannot_start_is_refused_by_name(check, changed, message):
    code, err = check(changed)
    assert code == 2
    assert message in err
    assert err.strip().isprintable()


@pytest.mark.parametrize(
    "changed", [routes("/*", "/a/*"), {"backends": GOOD["backends"] | {"unused": {"urls": ["http://${A}"]}}}]
)
def test_what_changes_no_request_only_gets_a_warning(check, changed):
    code, err = check(changed)
    assert (code, "warning" in err) == (0, True)


def test_check_builds_what_starting_builds(check, monkeypatch):
    def assemble(*_):
        raise ValueError("no chain")

    monkeypatch.setattr(server, "assemble", assemble)
    code, err = check({})
    assert code == 2
    assert "no chain" in err


async def test_a_change_that_cannot_be_built_leaves_the_running_gateway_as_it_was(tmp_path, monkeypatch):
    monkeypatch.setattr(server, "raise_limit", lambda _: None)
    file = tmp_path / "gateway.yaml"
    file.write_text(json.dumps(GOOD))
    source = Source(str(file), {})
    running = server.Server(source, load(source))
    chain, targets = running._gateway.chain, running._parts.registry.targets
    file.write_text(json.dumps(GOOD | {"backends": {"b": {"urls": ["http://other"]}}}))
    monkeypatch.setattr("kvstore.gateway.assembly.Chain", None)  # the last step of the check fails
    await running._load_again(True, (None, None))
    assert (running._gateway.chain, running._parts.registry.targets) == (chain, targets)
    assert "the configuration was not reloaded" in running.readiness().warnings[0]


async def test_a_change_that_hides_a_protected_route_is_not_loaded(tmp_path, monkeypatch):
    monkeypatch.setattr(server, "raise_limit", lambda _: None)
    both = [{"match": "/admin/*", "backend": "b", "auth": "token"}, *GOOD["routes"]]
    (file := tmp_path / "gateway.yaml").write_text(json.dumps(GOOD | {"routes": both}))
    source = Source(str(file), {})
    running = server.Server(source, load(source))
    chain = running._gateway.chain
    file.write_text(json.dumps(GOOD | {"routes": both[::-1]}))
    await running.reload()
    assert running._gateway.chain is chain
    assert "'/admin/*' is never taken" in running.readiness().warnings[-1]


@pytest.mark.parametrize(("changed", "is_ready"), [({}, False), ({"without_policies": "open"}, True)])
async def test_a_gateway_that_would_refuse_every_request_is_not_ready(monkeypatch, changed, is_ready):
    monkeypatch.setattr(server, "raise_limit", lambda _: None)
    source = Source(None, {})
    content = json.dumps(GOOD | {"store": ["127.0.0.1:1"]} | changed).encode()
    checks, _ = server.Server(source, load(source, content)).readiness()
    assert bool(checks.get("policies")) != is_ready
