"""CORS at the gateway. `tests/integration/test_gateway_browser.py` asks a real browser."""

import pytest

from kvstore.base.config import ConfigError
from kvstore.gateway.config.reading import parse
from kvstore.gateway.origins import origin_pattern
from kvstore.gateway.settings import origin_of
from tests.support.gateway import backend, gateway, to
from tests.support.http_socket import read_answer
from tests.support.pages import yaml_under

APP = "https://app.example"
ALLOW = "access-control-allow-origin"
CORS = f"cors: {{origins: ['{APP}']}}"
ASKS = "Access-Control-Request-Method: PUT\r\nAccess-Control-Request-Headers: authorization,x-a\r\n"


def example(url):
    return yaml_under("gateway/README.md", "CORS").replace("http://api:9000", url)


async def ask(running, line, origin=APP, more=""):
    reader, writer = await running.connect()
    named = f"Origin: {origin}\r\n" if origin else ""
    writer.write(f"{line} HTTP/1.1\r\nHost: x\r\n{named}{more}\r\n".encode())
    status, fields, _ = await read_answer(reader)
    writer.close()
    return status, fields


async def test_the_gateway_answers_a_preflight_without_token_or_backend():
    async with backend() as behind, gateway(example(behind.url)) as running:
        status, fields = await ask(running, "OPTIONS /orders/1", more=ASKS)
        assert (status, fields[ALLOW], fields["access-control-max-age"]) == (204, APP, "3600")
        assert fields["access-control-allow-methods"] == "PUT"
        assert fields["access-control-allow-headers"] == "authorization,x-a"
        assert fields["access-control-allow-credentials"] == "true"
        assert "Origin" in fields["vary"].split(", ")
        status, fields = await ask(running, "OPTIONS /orders/1", "https://other.example", ASKS)
        assert (status, ALLOW in fields) == (403, False)
        assert not behind.requests


async def test_a_preflight_gets_the_listed_methods_and_headers():
    listed = "cors: {origins: ['*'], methods: [get, DELETE], headers: [X-B], max_age: 0}"
    async with gateway(to("http://b", route=listed)) as running:
        _, fields = await ask(running, "OPTIONS /", more=ASKS)
    names = ("allow-methods", "allow-headers", "max-age")
    assert [fields[f"access-control-{name}"] for name in names] == ["GET, DELETE", "X-B", "0"]


async def test_the_setting_of_a_route_replaces_that_at_the_top():
    async with backend() as behind, gateway(example(behind.url)) as running:
        _, fields = await ask(running, "GET /public/a", "https://other.example")
    assert (fields[ALLOW], "access-control-allow-credentials" in fields) == ("*", False)


@pytest.mark.parametrize(
    "end", [b"Content-Length: 0\r\n\r\n", b"Transfer-Encoding: chunked\r\n\r\n0\r\n\r\n"]
)
async def test_a_backend_cannot_allow_more_and_every_answer_varies_by_origin(end):
    answer = b"HTTP/1.1 200 OK\r\nAccess-Control-Allow-Origin: *\r\nvary: Accept\r\n" + end
    async with backend(answer) as behind, gateway(example(behind.url)) as running:
        for origin, allowed in ((APP, APP), ("https://other.example", None), (None, None)):
            status, fields = await ask(running, "GET /a", origin)
            assert (status, fields.get(ALLOW), fields["vary"]) == (200, allowed, "Accept, Origin")


async def test_refusals_and_pages_carry_the_headers():
    config = f"""{CORS}
backends: {{b: {{urls: [URL]}}}}
routes: [{{match: GET /a, backend: b}}]
pages: {{/home: {{auth: none, sections: {{s: {{backend: b, path: /s}}}}}}}}"""
    cases = {"GET /a": 401, "GET /b": 404, "PUT /a": 405, "GET //": 400, "GET /home": 200}
    async with backend() as behind, gateway(config.replace("URL", f"'{behind.url}'")) as running:
        for line, expected in cases.items():
            status, fields = await ask(running, line)
            assert (status, fields[ALLOW], fields["vary"]) == (expected, APP, "Origin")


async def test_a_wrong_method_or_path_is_refused_with_the_headers_of_the_route():
    cases = {"POST /o/x": (405, APP), "GET /o/a%2Fb": (400, APP), "POST /o//": (400, APP)}
    cases |= {"GET /p/a%2Fb": (400, None), "GET /o/%zz%FF": (400, APP), "OPTIONS *": (400, None)}
    async with gateway(to("http://b", route=CORS).replace("match: /*", "match: GET /o/*")) as running:
        for line, expected in cases.items():
            status, fields = await ask(running, line)
            assert (status, fields.get(ALLOW)) == expected, line


@pytest.mark.parametrize(("origin", "allowed"), [("*", "*"), (APP, None)])
async def test_unreadable_headers_are_refused_readably_only_if_every_origin_is_allowed(origin, allowed):
    async with gateway(to("http://b") + f"cors: {{origins: ['{origin}']}}") as running:
        status, fields = await ask(running, "GET /", more=f"X-Big: {'a' * 70_000}\r\n")
    assert (status, fields.get(ALLOW)) == (431, allowed)


async def test_the_limit_of_an_address_refuses_with_the_headers_of_the_route():
    async with backend() as behind, gateway(to(behind.url, route=CORS) + "address_limit: 1/hour") as running:
        await ask(running, "GET /")
        status, fields = await ask(running, "GET /")
    assert (status, fields[ALLOW]) == (429, APP)
    assert "Retry-After" in fields["access-control-expose-headers"]


@pytest.mark.parametrize(
    ("written", "sent", "is_allowed"),
    [
        ("HTTPS://App.Example:443/", APP, True),
        ("http://[::1]:3000", "http://[::1]:3000", True),
        ("https://bücher.example", "https://xn--bcher-kva.example", True),
        ("https://*.example", "https://a.b.example", True),
        ("https://*.app.example", APP, False),
        ("https://*.app.example", "https://myapp.example", False),
        (APP, f"{APP}.org", False),
        (APP, f"{APP}:8443", False),
        (APP, "http://app.example", False),
    ],
)
def test_origins_are_compared_as_browsers_send_them(written, sent, is_allowed):
    assert bool(origin_pattern([written]).fullmatch(sent)) is is_allowed


@pytest.mark.parametrize(
    ("cors", "named"),
    [
        ("{origins: ['*'], credentials: true}", "cors.origins: .* with credentials"),
        ("{origins: [app.example]}", "cors.origins: expected an origin"),
        ("{origins: ['https://app.example/a']}", "cors.origins: expected an origin"),
        ("{origins: [], headers: ['a, b']}", r"cors.headers\[0\]"),
        ("{origins: [], methods: []}", "cors.methods"),
        ("{methods: [GET]}", "'origins', which is missing"),
    ],
)
def test_a_wrong_setting_is_refused_by_name(cors, named):
    with pytest.raises(ConfigError, match=named):
        parse(to("http://b", route=f"cors: {cors}"), "gateway.yaml", {})


@pytest.mark.parametrize(("path", "refusal"), [("/oders/7", 404), ("/orders/7", 405), ("/orders//7", 400)])
async def test_a_preflight_passes_so_that_the_script_can_read_the_refusal(path, refusal):
    async with gateway(to("http://b").replace("/*", "GET /orders/*") + CORS) as running:
        assert (await ask(running, f"OPTIONS {path}", more=ASKS))[0] == 204
        assert (await ask(running, f"OPTIONS {path}", "https://other.example", ASKS))[0] == 403
        status, fields = await ask(running, f"PUT {path}")
        assert (status, fields[ALLOW]) == (refusal, APP)


@pytest.mark.parametrize(
    ("written", "sent"),
    [
        ("Straße.example", "xn--strae-oqa.example"),
        ("βόλος.com", "xn--nxasmm1c.com"),
        ("ΒΌΛΟΣ.com", "xn--nxasmq6b.com"),
    ],
)
def test_a_host_is_encoded_as_browsers_do(written, sent):
    assert origin_pattern([f"https://{written}"]).fullmatch(f"https://{sent}")


def test_a_url_with_a_sharp_s_does_not_lead_to_another_domain():
    assert origin_of("https://straße.example") == "https://xn--strae-oqa.example:443"


def test_an_ipv6_origin_matches_in_the_form_that_browsers_send():
    pattern = origin_pattern(["http://[2001:DB8:0:0:0:0:0:1]:3000", "http://[::ffff:1.2.3.4]"])
    assert pattern.fullmatch("http://[2001:db8::1]:3000")
    assert pattern.fullmatch("http://[::ffff:102:304]")
