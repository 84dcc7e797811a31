"""Which route a request takes, and what a browser's preflight reaches."""

import json

import pytest

from kvstore.gateway.call import Principal
from kvstore.gateway.config.reading import parse
from kvstore.gateway.monitoring.openapi import document
from kvstore.gateway.steps.authentication import NoTokens
from tests.support.gateway import backend, gateway
from tests.support.http_socket import problem_of, status_of


def routes(url, *matches, auth="none", **more):
    listed = [{"match": each, "backend": "b"} for each in matches]
    return json.dumps({"auth": auth, "backends": {"b": {"urls": [url]}}, "routes": listed, **more})


async def ask(running, line, *fields, body=""):
    head = "".join(f"{each}\r\n" for each in (f"{line} HTTP/1.1", "Host: x", "Connection: close", *fields))
    return await running.exchange(f"{head}Content-Length: {len(body)}\r\n\r\n{body}".encode())


def preflight(method):
    return "Origin: https://app.example", f"Access-Control-Request-Method: {method}"


@pytest.mark.parametrize(
    ("match", "line"),
    [
        ("/users/{id}", "GET /users/7"),
        ("/café/*", "GET /caf%c3%a9/orders"),
        ("/%7Eann", "GET /~ann"),
        ("/users/@me", "GET /users/%40me"),
        ("/a%7Cb", "GET /a|b"),
        ("HEAD /a", "HEAD /a"),
    ],
)
async def test_a_request_does_not_slip_past_its_route_to_the_next(match, line):
    async with backend() as behind, gateway(routes(behind.url, match, "/*")) as running:
        await ask(running, line)
        assert running.calls[-1].route == match


@pytest.mark.parametrize(
    ("matches", "method", "taken"),
    [
        (["GET /a", "POST /a"], "POST", "POST /a"),
        (["POST /a", "/*"], "POST", "POST /a"),
        (["POST /a", "/*"], "PUT", "/*"),
        (["DELETE /a", "GET /a"], "HEAD", "GET /a"),
        (["POST /a", "OPTIONS /*"], "POST", "OPTIONS /*"),
    ],
)
async def test_a_preflight_takes_the_route_of_the_method_that_it_asks_about(matches, method, taken):
    async with backend() as behind, gateway(routes(behind.url, *matches)) as running:
        assert status_of(await ask(running, "OPTIONS /a", *preflight(method))) == 200
        assert running.calls[-1].route == taken
        assert behind.requests[-1].startswith(b"OPTIONS /a ")


@pytest.mark.parametrize("auth", ["token", "jwt"])
async def test_a_preflight_reaches_no_protected_backend(auth):
    async with backend() as behind:
        config = routes(behind.url, "GET /a", auth=auth, jwt={"keys": "k", "issuer": "i", "audience": "a"})
        async with gateway(config, NoTokens()) as running:
            refusal = problem_of(await ask(running, "OPTIONS /a", *preflight("GET")))
    assert (refusal["status"], behind.requests) == (401, [])
    assert "give this route `cors`" in refusal["detail"]


@pytest.mark.parametrize(
    ("path", "fields", "cors", "status"),
    [
        ("/orders", preflight("POST"), None, 401),
        ("/orders", preflight("POST"), {"origins": ["*"]}, 204),
        ("/orders", (), {"origins": ["*"]}, 401),
        ("/Orders", preflight("POST"), None, 400),
        ("/notes", preflight("POST"), None, 200),
    ],
)
async def test_a_public_method_lets_no_options_reach_a_path_whose_get_is_protected(
    path, fields, cors, status
):
    async with backend() as behind:
        public = {"backend": "b", "auth": "none", "cors": cors}
        listed = [public | {"match": "DELETE /*"}, public | {"match": "POST /*"}]
        listed += [{"match": "GET /orders", "backend": "b"}, public | {"match": "GET /*"}]
        async with gateway(routes(behind.url, auth="token", routes=listed)) as running:
            assert status_of(await ask(running, f"OPTIONS {path}", *fields)) == status
            assert len(behind.requests) == (status == 200)


class Anybody:
    def verify(self, token, now_s):
        return Principal("ann", "jwt")


@pytest.mark.parametrize(
    ("line", "status"),
    [
        ("GET /orders/7", 401),
        ("GET /Orders/7", 400),
        ("GET /%4Frders/7", 400),
        ("GET /order%C5%BF/7", 400),
        ("GET /Orders7", 200),
        ("GET /CAF%C3%89", 400),
        ("GET /reports", 400),
        ("GET /HOME", 400),
        ("POST /Keys", 400),
        ("GET /Keys", 200),
        ("GET /Hosted", 400),
        ("GET /Elsewhere", 200),
        ("GET /api/Admin", 400),
        ("GET /api/Users", 200),
        ("GET /api/Help", 200),
    ],
)
async def test_another_case_of_a_path_is_refused_only_if_it_passes_a_routes_demands(line, status):
    async with backend() as behind:
        config = f"""
            auth: token
            jwt: {{keys: k, issuer: i, audience: a}}
            backends: {{b: {{urls: ["{behind.url}"]}}}}
            pages: {{/home: {{sections: {{me: {{backend: b, path: /me}}}}}}}}
            routes:
              - {{match: /orders/*, backend: b, auth: jwt}}
              - {{match: /café, backend: b}}
              - {{match: /Reports, backend: b}}
              - {{match: POST /keys, backend: b}}
              - {{match: /hosted, host: x, backend: b}}
              - {{match: /elsewhere, host: other, backend: b}}
              - {{match: /api/admin, backend: b, auth: jwt, scopes: [admin]}}
              - {{match: /api/users, backend: b, auth: jwt}}
              - {{match: /api/help, backend: b, auth: none}}
              - {{match: /api/*, backend: b, auth: jwt}}
              - {{match: /*, backend: b, auth: none}}
        """
        async with gateway(config, Anybody()) as running:
            fields = ["Authorization: Bearer a"] if "/api/" in line else []
            assert status_of(await ask(running, line, *fields)) == status
            assert len(behind.requests) == (status == 200)


async def test_what_only_looks_like_a_preflight_reaches_no_protected_backend():
    async with backend() as behind, gateway(routes(behind.url, "POST /a", auth="token")) as running:
        assert status_of(await ask(running, "OPTIONS /a", *preflight("PUT"))) == 405
        assert status_of(await ask(running, "OPTIONS /a", *preflight("POST /a"))) == 400
        assert status_of(await ask(running, "OPTIONS /a", *preflight("POST"), body="{}")) == 401
        assert not behind.requests


@pytest.mark.parametrize(
    ("auth", "fields", "status"),
    [
        ("none", preflight("GET"), 204),
        ("none", preflight("HEAD"), 204),
        ("none", preflight("OPTIONS"), 204),
        ("token", preflight("GET"), 401),
        ("token", preflight("POST"), 405),
        ("token", (), 401),
        ("none", (), 204),
    ],
)
async def test_options_never_runs_a_page(auth, fields, status):
    async with backend() as behind:
        config = f"""
            backends: {{b: {{urls: ["{behind.url}"]}}}}
            pages: {{/home: {{auth: {auth}, sections: {{me: {{backend: b, path: /me}}}}}}}}
        """
        async with gateway(config) as running:
            assert status_of(await ask(running, "OPTIONS /home", *fields)) == status
            assert not behind.requests


def test_a_placeholder_is_a_declared_parameter_in_openapi():
    paths = json.loads(document(parse(routes("http://b", "GET /users/{id}"), "gateway.yaml", {})))["paths"]
    assert [each["name"] for each in paths["/users/{part1}"]["get"]["parameters"]] == ["part1"]
