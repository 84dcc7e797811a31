"""The steps that need no I/O: paths, callers, traces, routes, header fields and the breaker."""

from random import Random

import pytest
from multidict import CIMultiDict, CIMultiDictProxy

from kvstore.apps.web.callers import Callers, network_of
from kvstore.errors import InvalidArgument, MethodNotAllowed
from kvstore.gateway.backends.breaker import Breaker
from kvstore.gateway.headers import request_fields
from kvstore.gateway.problems import Loop, NoRoute
from kvstore.gateway.steps.paths import normalize_path
from kvstore.gateway.steps.routes import Routes
from kvstore.gateway.steps.trace import next_traceparent
from kvstore.rules.patterns import Pattern


@pytest.mark.parametrize(
    ("sent", "normalized"),
    [
        ("/", "/"),
        ("/a/b.c/", "/a/b.c/"),
        ("/%61%2e%62/%7E", "/a.b/~"),
        ("/%c3%a9", "/%C3%A9"),
        ("/a|b\udcff", "/a%7Cb%FF"),
        ("/...", "/..."),
        ("/%252F", "/%252F"),
        ("/a%20b", "/a%20b"),
    ],
)
def test_path_has_one_form(sent, normalized):
    assert normalize_path(sent) == normalized
    assert normalize_path(normalized) == normalized


@pytest.mark.parametrize(
    "sent",
    [
        "",
        "a",
        "//",
        "/a//b",
        "/a/../b",
        "/..",
        "/.",
        "/a/.",
        "/%2e%2E/b",
        "/a%2fb",
        "/a%5Cb",
        "/a\\b",
        "/a;b",
        "/a%00",
        "/a%0a",
        "/a%",
        "/a%2",
        "/a%zz",
    ],
)
def test_path_that_servers_read_differently_is_refused(sent):
    with pytest.raises(InvalidArgument):
        normalize_path(sent)


def hops(trusted, peer, forwarded_for):
    callers = Callers(map(network_of, trusted))
    found = callers.peer(peer)
    return callers.behind(found, forwarded_for) if found.is_trusted else found


@pytest.mark.parametrize(
    ("trusted", "peer", "forwarded_for", "caller", "text"),
    [
        ([], "1.1.1.1", "9.9.9.9", "1.1.1.1", "1.1.1.1"),
        (["10.0.0.0/8"], "1.1.1.1", "9.9.9.9", "1.1.1.1", "1.1.1.1"),
        (["10.0.0.0/8"], "10.0.0.1", "9.9.9.9, 8.8.8.8", "8.8.8.8", "8.8.8.8, 10.0.0.1"),
        (
            ["10.0.0.0/8"],
            "10.0.0.1",
            "9.9.9.9, 8.8.8.8:80 , 10.0.0.2",
            "8.8.8.8",
            "8.8.8.8, 10.0.0.2, 10.0.0.1",
        ),
        (["10.0.0.0/8"], "10.0.0.1", "9.9.9.9, nonsense", "10.0.0.1", "10.0.0.1"),
        (["10.0.0.0/8"], "10.0.0.1", "", "10.0.0.1", "10.0.0.1"),
        (["10.0.0.0/8"], "::ffff:10.0.0.1", "[2001:db8::1]:443", "2001:db8::1", "2001:db8::1, 10.0.0.1"),
        (["2001:db8::/32"], "2001:db8::5", "7.7.7.7", "7.7.7.7", "7.7.7.7, 2001:db8::5"),
    ],
)
def test_caller_is_the_rightmost_hop_that_is_not_trusted(trusted, peer, forwarded_for, caller, text):
    found = hops(trusted, peer, forwarded_for)
    assert (found.caller, found.text) == (caller, text)


def test_trace_goes_on_and_a_broken_one_starts_anew():
    rng = Random(1)
    trace = "4bf92f3577b34da6a3ce929d0e0e4736"
    made, is_same = next_traceparent(f"00-{trace}-00f067aa0ba902b7-01", rng.getrandbits)
    assert is_same
    assert made == f"00-{trace}-00f067aa0ba902b7-01"
    for broken in (None, "", "x", f"00-{'0' * 32}-00f067aa0ba902b7-01", f"ff-{trace}-00f067aa0ba902b7-01"):
        made, is_same = next_traceparent(broken, rng.getrandbits)
        assert not is_same
        assert len(made) == 55
        assert trace not in made
        assert made.endswith("-01"), "OpenTelemetry records nothing below a parent that is not sampled"


def test_first_route_that_covers_is_taken():
    routes = Routes(
        [
            (Pattern(text), text)
            for text in ("/api/users/me", "/api/users/*", "POST /jobs", "GET /jobs", "/x/*/y")
        ]
    )
    assert routes.find("GET", "/api/users/me")[1] == "/api/users/me"
    assert routes.find("PUT", "/api/users")[1] == "/api/users/*"
    assert routes.find("PUT", "/api/users/7/x")[1] == "/api/users/*"
    assert routes.find("HEAD", "/jobs")[1] == "GET /jobs"
    assert routes.find("GET", "/x/1/y")[1] == "/x/*/y"
    assert routes.find("OPTIONS", "/jobs")[1] == "GET /jobs"
    for path in ("/api/users2", "/api", "/x/y", "/x/1/2/y"):
        with pytest.raises(NoRoute):
            routes.find("GET", path)
    with pytest.raises(MethodNotAllowed) as refused:
        routes.find("DELETE", "/jobs")
    assert refused.value.fields["allow"] == "GET, POST, HEAD"


def fields(*pairs, dropped=frozenset()):
    return request_fields(CIMultiDictProxy(CIMultiDict(pairs)), dropped, "me").split("\r\n")


def test_fields_between_neighbours_and_the_gateways_own_do_not_pass():
    kept = fields(
        ("Host", "x"),
        ("Connection", "close, X-Private"),
        ("X-Private", "1"),
        ("Keep-Alive", "5"),
        ("TE", "trailers"),
        ("Upgrade", "h2c"),
        ("Proxy-Authorization", "secret"),
        ("X-Passport", "forged"),
        ("X_Passport", "forged"),
        ("x-proxy-state", "forged"),
        ("X-Forwarded-For", "forged"),
        ("X-Forwarded-Anything", "forged"),
        ("Forwarded", "for=forged"),
        ("X-HTTP-Method-Override", "DELETE"),
        ("Authorization", "Bearer secret"),
        ("Accept", "a"),
        ("Accept", "b"),
        ("Cookie", "c"),
        dropped=frozenset({"authorization"}),
    )
    assert kept == ["Accept: a", "Accept: b", "Cookie: c", "Via: 1.1 me", ""]


def test_via_grows_and_shows_loops():
    assert fields(("Via", "1.0 a"), ("Via", "1.1 b (c)"))[0] == "Via: 1.0 a, 1.1 b (c), 1.1 me"
    with pytest.raises(Loop):
        fields(("Via", "1.0 a, 1.1 me"))


def test_breaker_lets_one_probe_through_and_survives_a_lost_one():
    breaker = Breaker(failures_max=3, open_s=10, probe_s=4)
    for _ in range(2):
        breaker.fail(0)
    breaker.succeed(0)
    for now in range(3):
        assert breaker.wait_s(now) == 0
        breaker.fail(now)
    assert breaker.wait_s(2) == 10
    breaker.fail(5)  # a request that was sent before the breaker opened
    breaker.succeed(6)
    assert breaker.wait_s(7) == 5
    assert breaker.wait_s(12) == 0
    breaker.begin(12)
    assert breaker.wait_s(13) == 3
    assert breaker.wait_s(16) == 0, "a probe without an end keeps nobody out"
    breaker.begin(16)
    breaker.abandon()
    assert breaker.wait_s(16) == 0
    breaker.begin(16)
    breaker.fail(17)
    assert breaker.wait_s(17) == 10
    breaker.begin(27)
    breaker.succeed(28)
    assert breaker.is_closed
    assert breaker.wait_s(28) == 0
