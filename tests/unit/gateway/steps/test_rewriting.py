"""A route's host, prefix, timeout, largest body and headers, on real sockets."""

import asyncio

import pytest

from tests.support.gateway import backend, gateway, to
from tests.support.http_socket import get, post_of, problem_of, put, read_answer, status_of, until

CLOSE = b"Connection: close\r\n"


def under_api(url, prefix):
    return to(url, route=prefix and f"strip_prefix: {prefix}").replace("match: /*", "match: /@api/*")


@pytest.mark.parametrize(
    ("host", "route"),
    [
        ("A.Example.:8080", "a.example/*"),
        ("b.a.example", "*.example/*"),
        ("[::1]:80", "[::1]/*"),
        ("example", "/*"),
        ("badexample", "/*"),
    ],
)
async def test_a_request_takes_the_first_route_for_its_host(host, route):
    hosts = ("host: a.example", "host: '*.example'", "host: '[::1]'", "")
    routes = ", ".join(f"{{match: /*, backend: b, streams: 1, {each}}}" for each in hosts)
    async with backend() as behind:
        config = f"auth: none\nbackends: {{b: {{urls: ['{behind.url}']}}}}\nroutes: [{routes}]"
        async with gateway(config) as running:
            await running.exchange(get("/", CLOSE).replace(b"Host: x", f"Host: {host}".encode()))
            await running.exchange(get(f"http://{host}/", CLOSE))
            assert [call.route for call in running.calls] == [route, route]
            assert len(running.parts.registry.stream_upstreams) == len(hosts)


@pytest.mark.parametrize(
    ("base", "prefix", "asked", "sent"),
    [
        ("", "/@api", "/@api?a=1", "/?a=1"),
        ("", "/@api/", "/%40api/a/", "/a/"),
        ("/v1/", "/@api", "/@api", "/v1"),
        ("/v1", "/@api", "/@api/@api", "/v1/@api"),
        ("/café", "", "/@api/a", "/caf%C3%A9/@api/a"),
    ],
)
async def test_the_prefix_is_replaced_by_the_path_of_the_url(base, prefix, asked, sent):
    async with backend() as behind, gateway(under_api(behind.url + base, prefix)) as running:
        await running.exchange(get(asked, CLOSE))
        assert behind.requests[0].startswith(f"GET {sent} ".encode())


@pytest.mark.parametrize(
    ("base", "prefix", "link", "passed"),
    [
        ("", "/@api", "/login?a=/b", "/@api/login?a=/b"),
        ("", "/@api", "/@api/login", "/@api/login"),
        ("/v1", "/@api", "OWN/v1/login", "/@api/login"),
        ("/v1", "/@api", "/v10", "/v10"),
        ("/v1", "", "/v1", "/"),
        ("/v1", "", "/v1//other.example", "/.//other.example"),
        ("", "/@api", "//other.example/a", "//other.example/a"),
        ("", "/@api", "next", "next"),
    ],
)
async def test_a_redirect_leads_back_through_the_route(base, prefix, link, passed):
    async with backend() as behind, gateway(under_api(behind.url + base, prefix)) as running:
        location = link.replace("OWN", behind.url)
        behind.answers = [f"HTTP/1.1 302 Found\r\nLocation: {location}\r\nContent-Length: 0\r\n\r\n".encode()]
        assert f"\r\nLocation: {passed}\r\n".encode() in await running.exchange(get("/@api/a", CLOSE))


async def test_a_header_that_is_set_replaces_all_that_were_sent():
    answer = b"HTTP/1.1 200 OK\r\nb: 1\r\nB: 2\r\nC: \xe9\r\nContent-Length: 0\r\n\r\n"
    edits = "request_headers: {set: {A: 010}}, response_headers: {set: {B: new}}"
    async with backend(answer) as behind, gateway(to(behind.url, route=edits)) as running:
        passed = await running.exchange(get("/", CLOSE + b"a: 1\r\nA: 2\r\nConnection: A\r\n"))
        assert passed.startswith(b"HTTP/1.1 200 OK\r\nC: \xe9\r\nB: new\r\n")
        assert behind.requests[0].lower().count(b"\r\na:") == 1
        assert behind.fields()["a"] == "010"


async def test_the_timeout_of_a_route_replaces_that_of_its_backend():
    async def silent(reader, writer):
        await reader.read()

    async with (
        backend(silent) as behind,
        gateway(to(behind.url, more="timeout: 1h", route="timeout: 20ms")) as running,
    ):
        assert status_of(await running.exchange(get("/", CLOSE))) == 504


async def test_a_body_above_the_limit_reaches_no_backend_however_it_is_sent():
    chunked = b"POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n"
    async with backend() as behind, gateway(to(behind.url, route="body_bytes_max: 4")) as running:
        for sent in (put(b"12345", CLOSE), post_of(5, b"Expect: 100-continue\r\n"), chunked + b"2\r\nde\r\n"):
            assert problem_of(await running.exchange(sent))["limit"] == "body_bytes_max"
        reader, writer = await running.connect()
        writer.write(chunked)
        await until(lambda: running.parts.bodies.held_bytes == 3)
        writer.write(b"2\r\nde\r\n0\r\n\r\n")
        assert (await read_answer(reader))[0] == 413
        writer.close()
        assert not behind.requests
        assert status_of(await running.exchange(put(b"1234", CLOSE))) == 200


@pytest.mark.parametrize(("kind", "is_cut"), [("event-stream", False), ("plain", True)])
async def test_only_a_stream_may_pause_for_its_idle_time(kind, is_cut):
    async def pausing(reader, writer):
        writer.write(f"HTTP/1.1 200 OK\r\nContent-Type: text/{kind}\r\n\r\nfirst".encode())
        await asyncio.sleep(0.25)
        writer.write(b"second")
        writer.close()

    route = "timeout: 100ms, stream_idle: 1h"
    async with backend(pausing) as behind, gateway(to(behind.url, route=route)) as running:
        assert (b"second" not in await running.exchange(get("/", CLOSE))) == is_cut


@pytest.mark.parametrize(
    ("link", "passed"),
    [
        ("http://shop.example/items/?a", "/@api/items/?a"),
        ("http://Shop.Example:80", "/@api"),
        ("https://shop.example/items/", "https://shop.example/@api/items/"),
        ("http://shop.example:81/items/", "http://shop.example:81/items/"),
        ("http://shop.example.org/items/", "http://shop.example.org/items/"),
    ],
)
async def test_a_redirect_to_the_preserved_host_leads_back_through_the_route(link, passed):
    answer = f"HTTP/1.1 302 Found\r\nLocation: {link}\r\nContent-Length: 0\r\n\r\n".encode()
    asked = get("/@api/items", CLOSE).replace(b"Host: x", b"Host: shop.example")
    async with (
        backend(answer) as behind,
        gateway(under_api(behind.url, "/@api, preserve_host: true")) as running,
    ):
        assert f"\r\nLocation: {passed}\r\n".encode() in await running.exchange(asked)


async def test_a_page_with_a_host_leaves_other_hosts_to_the_routes():
    page = "pages: {/home: {host: X, auth: none, sections: {s: {backend: b, path: /s}}}}"
    async with backend() as behind, gateway(to(behind.url) + page) as running:
        for host in (b"Host: x", b"Host: y"):
            await running.exchange(get("/home", CLOSE).replace(b"Host: x", host))
        assert [call.route for call in running.calls] == ["GET x/home", "/*"]


@pytest.mark.parametrize(
    ("base", "cookie", "passed"),
    [
        ("", "a=/b; Path=/", "a=/b; Path=/@api"),
        ("", "a=b;path=/admin/; Secure", "a=b;path=/@api/admin/; Secure"),
        ("", "a=b; Path=/@api/x", "a=b; Path=/@api/x"),
        ("", "__Host-a=b; Path=/", "__Host-a=b; Path=/"),
        ("/v1", "a=b; Path=/v1/x", "a=b; Path=/@api/x"),
        ("/v1", "a=b; Path=/v10", "a=b; Path=/v10"),
    ],
)
async def test_the_path_of_a_cookie_is_translated_on_request(base, cookie, passed):
    answer = f"HTTP/1.1 200 OK\r\nSet-Cookie: {cookie}\r\nContent-Length: 0\r\n\r\n".encode()
    async with backend(answer) as behind, gateway(under_api(behind.url + base, "/@api")) as running:
        assert f"Set-Cookie: {cookie}\r\n".encode() in await running.exchange(get("/@api/a", CLOSE))
        running.reconfigure(under_api(behind.url + base, "/@api, rewrite_cookie_paths: true"))
        assert f"Set-Cookie: {passed}\r\n".encode() in await running.exchange(get("/@api/a", CLOSE))


async def test_only_the_bare_prefix_is_redirected_to_its_slash():
    async with (
        backend() as behind,
        gateway(under_api(behind.url, "/@api, redirect_to_slash: true")) as running,
    ):
        answer = await running.exchange(get("/@api?a=1", CLOSE))
        assert (status_of(answer), b"\r\nLocation: /@api/?a=1\r\n" in answer) == (308, True)
        for path in ("/@api/", "/@api/a"):
            assert status_of(await running.exchange(get(path, CLOSE))) == 200


async def test_a_route_for_head_is_taken_although_one_for_get_comes_first():
    routes = "[{match: GET /f/*, backend: b, auth: none}, {match: HEAD /f/*, backend: b, auth: token}]"
    async with gateway(f"backends: {{b: {{urls: ['http://b']}}}}\nroutes: {routes}") as running:
        assert status_of(await running.exchange(get("/f/1", CLOSE).replace(b"GET", b"HEAD"))) == 401


async def test_a_section_asks_for_json_whatever_the_caller_accepts():
    page = "pages: {/home: {auth: none, sections: {s: {backend: b, path: /s}}}}"
    async with backend() as behind, gateway(to(behind.url) + page) as running:
        await running.exchange(get("/home", CLOSE + b"Accept: text/html\r\n"))
        assert behind.fields()["accept"].startswith("application/json,")
