"""No spelling of a path gets a request around its policy or route, and patterns that cannot match are
rejected."""

import re
import tracemalloc
from random import Random

import pytest
from hypothesis import given as for_all
from hypothesis import strategies

from kvstore.errors import InvalidArgument
from kvstore.rules.patterns import Pattern, canonical, canonical_path, escaped


@pytest.mark.parametrize(
    ("pattern", "covered", "others"),
    [
        (
            "/api/v1/users/*",
            ["GET /api/v1/users", "PUT /api/v1/users/7/x", "GET /api/v1/users/"],
            ["GET /api/v1/users2"],
        ),
        ("POST /api/*", ["POST /api", "POST /api/x"], ["GET /api/x", "POSTS /api/x", "/api/x", "POST/api/x"]),
        (
            "/users/*/orders",
            ["GET /users/7/orders"],
            ["GET /users/orders", "GET /users/7/8/orders", "GET /users//orders"],
        ),
        ("/login", ["GET /login", "/login", "GET /login/"], ["GET /login/x", "GET /Login", "GET /x/login"]),
        ("/users/{id}", ["GET /users/7", "PUT /users/7/"], ["GET /users", "GET /users/", "GET /users/7/x"]),
        ("/{tenant}/a/*", ["GET /x/a", "GET /x/a/b/c"], ["GET /a", "GET /x/y/a"]),
        ("GET /a", ["GET /a", "HEAD /a"], ["POST /a"]),
        ("HEAD /a", ["HEAD /a"], ["GET /a"]),
        ("/a.c", ["GET /a.c"], ["GET /abc"]),
        ("/", ["GET /"], ["GET /x"]),
        ("*", ["GET /", "GET /x/y", "PUT /a\nb"], []),
    ],
)
def test_what_a_pattern_covers(pattern, covered, others):
    assert [each for each in covered + others if Pattern(pattern).covers(each)] == covered


@pytest.mark.parametrize(
    ("given", "text"), [("post  /api/*/", "POST /api/*"), ("*", "/*"), ("/", "/"), (" /x ", "/x")]
)
def test_one_spelling(given, text):
    assert Pattern(given).text == text
    assert Pattern(text).text == text


@pytest.mark.parametrize(
    "given", ["", "api", "GET", "GET api", "/a*", "/a/**", "/a?b=1", "/a#b", "//a", "/a b", 5, None]
)
def test_what_is_no_pattern(given):
    with pytest.raises(InvalidArgument, match="^endpoints"):
        Pattern(given, "endpoints")


@pytest.mark.parametrize(
    ("pattern", "endpoint"),
    [
        ("/café/*", "GET /caf%C3%A9/x"),
        ("/caf%c3%a9", "GET /café"),
        ("/%7Eann/a%20b", "GET /~ann/a b"),
        ("/@me/a:b", "GET /%40me/a%3ab"),
        ("/a=41/b%3D", "GET /%61=41/b="),
        ("/100%", "GET /100%25"),
        ("/a%2fb", "GET /a%2Fb"),
        ("/%2A", "GET /*"),
        ("/files/*/raw", "GET /files/a%2Fb%3Fc/raw?x=1"),
        ("POST /login", "post //login%0A"),
        ("/search/{words}", "GET /search/%0A%0A"),
        ("/search", "GET /search/%0A"),
        ("/a/*", "GET /a/\ud800%FF"),
    ],
)
def test_patterns_and_requests_meet_in_one_form(pattern, endpoint):
    assert Pattern(pattern).covers(canonical(endpoint))
    assert canonical(endpoint).partition(" ")[2].startswith(Pattern(pattern).prefix)


def test_an_escape_is_decoded_once_and_means_no_wildcard():
    assert not Pattern("/a").covers(canonical("GET /%2561"))
    assert not Pattern("/%2A").covers("GET /x")
    assert not Pattern("/a%3F").covers("GET /ab")


def test_an_endpoint_that_is_no_path_stays_as_it_is():
    assert canonical("send mail 100%") == "send mail 100%"


@pytest.mark.slow
@for_all(strategies.lists(strategies.sampled_from(["/", "%", "2", "5", "F", "f", "3", "?", "\n", "0A", "é"])))
def test_the_canonical_form_does_not_change_again(pieces):
    once = canonical("GET /" + "".join(pieces))
    assert canonical(once) == once
    path = escaped("/x" + "".join(pieces).replace("/", "") + "x")
    assert canonical_path(path) == path


@pytest.mark.parametrize(
    "text",
    ["/u/:id", "/u/<int:id>", "/u/{id:int}", "/u/{id}.json", "/u/{}", "/u/[0-9]+", r"/u/\d", "/u/.+",
     "PSOT /u", "ANY /u", "/u/../v", "/u/%2E", "/u\x1b[2J", "/u\u200b", "/u/{rest...}", "/u$", "/u,/v"],
)  # fmt: skip
def test_a_pattern_that_cannot_match_loads_and_has_a_problem(text):
    problem = Pattern(text).problem
    assert "cannot match" in problem
    assert problem.isprintable()


@pytest.mark.parametrize(
    "text",
    ["/u/{user-id}", "/u/{user.id}", "HEAD /u", "PROPFIND /*", "/jobs:cancel", "/%3Aid", "/café",
     "/Items(1)/$count", "/at/52.5,13.4/map", "/u%2C/v"],
)  # fmt: skip
def test_unusual_patterns_that_can_match_have_no_problem(text):
    assert Pattern(text).problem is None


@pytest.mark.parametrize(
    ("earlier", "later", "is_hidden"),
    [
        (["/*"], "POST /a/{id}", True),
        (["/a/{x}"], "/a/{y}", True),
        (["/"], "/", True),
        (["GET /a"], "HEAD /a", True),
        (["/a", "/a/{x}/*"], "/a/*", True),
        (["/a", "/a/{x}", "/a/{x}/{y}"], "/a/*", False),
        (["/a/{x}/*"], "/a/*", False),
        (["/", "/{x}/*"], "/*", True),
        (["HEAD /a"], "GET /a", False),
        (["GET /*", "POST /*"], "/a", False),
        (["/a/me"], "/a/{id}", False),
        ([], "/*", False),
    ],
)
def test_a_pattern_is_hidden_if_earlier_ones_cover_all_of_it(earlier, later, is_hidden):
    assert Pattern(later).is_hidden_by([Pattern(each) for each in earlier]) == is_hidden


def test_earlier_patterns_that_begin_differently_are_not_tried(monkeypatch):
    """A gateway makes this check for each of its routes, at every start and reload."""
    tried = []
    monkeypatch.setattr(Pattern, "covers", lambda self, _: tried.append(self.text))
    assert not Pattern("/a/b").is_hidden_by([Pattern("/x/*"), Pattern("POST /a/*"), Pattern("/a/c")])
    assert tried == ["POST /a/*"]


@pytest.mark.slow
def test_a_pattern_covers_what_its_regular_expression_matches() -> None:
    rng, covered = Random(1), 0
    for _ in range(300):
        method, is_open = rng.choice(["", "GET", "PUT"]), rng.random() < 0.5
        segments = rng.choices(["a", "ab", "{x}"], k=rng.randrange(4))
        pattern = Pattern(f"{method} /" + "/".join(segments + ["*"] * is_open))
        start = {"": "(?:[^ /]+ )?", "GET": "(?:GET|HEAD) ", "PUT": "PUT "}[method]
        inner = "".join(f"/{each}" for each in segments).replace("{x}", "[^/]+")
        expression = re.compile(start + inner + ("(?:/.*)?" if is_open else "(?:/\n?)?"), re.DOTALL)
        for _ in range(200):
            parts = rng.choices(["/a", "/a", "/ab", "/", "b", "\n", " "], k=rng.randrange(6))
            endpoint = rng.choice(["", "GET ", "HEAD ", "PUT ", "GET", " ", "a/b "]) + "".join(parts)
            assert pattern.covers(endpoint) == bool(expression.fullmatch(endpoint)), (pattern.text, endpoint)
            covered += pattern.covers(endpoint)
    assert covered > 2000


def test_a_pattern_takes_a_few_times_the_memory_of_its_text() -> None:
    texts = [f"GET /{number}" + "/*/ab" * 200 for number in range(20)]
    tracemalloc.start()
    try:
        patterns = [Pattern(text) for text in texts]
        assert tracemalloc.get_traced_memory()[0] < 5 * sum(len(each.text) for each in patterns)
    finally:
        tracemalloc.stop()
