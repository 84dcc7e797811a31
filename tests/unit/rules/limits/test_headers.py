from kvstore.rules.limits.algorithms import Verdict
from kvstore.rules.limits.headers import PolicyVerdict, headers_of, tightest_of
from kvstore.rules.limits.limit import Algorithm, Limit
from kvstore.rules.limits.policy import parse_own_limit

MINUTE = Limit(Algorithm.SLIDING_LOG, 100, 60_000)
ADMITTED = PolicyVerdict("api-minute", MINUTE, Verdict(True, 57, 0, 20_001, 0))


def refused(name, retry_after_ms):
    return PolicyVerdict(name, MINUTE, Verdict(False, 0, retry_after_ms, 60_000, 0))


def test_an_admitted_request_learns_what_is_left():
    assert headers_of([ADMITTED]) == {
        "RateLimit-Policy": '"api-minute";q=100;w=60',
        "RateLimit": '"api-minute";r=57;t=21',
    }


def test_a_refused_request_learns_when_to_come_again_in_whole_seconds():
    assert headers_of([refused("a", 1)])["Retry-After"] == "1"
    assert headers_of([refused("a", 2001)])["Retry-After"] == "3"
    assert headers_of([refused("a", 1)])["Cache-Control"] == "no-store"


def test_the_tightest_policy_is_reported():
    less = PolicyVerdict("less", MINUTE, Verdict(True, 3, 0, 100, 0))
    assert tightest_of([ADMITTED, less]) is less
    later = refused("later", 900)
    assert tightest_of([less, refused("soon", 10), later, ADMITTED]) is later


def test_a_request_that_is_only_counted_gets_no_headers():
    own = parse_own_limit({"name": "n", "subject": "s", "rate": None, "period": "day"})
    assert headers_of([PolicyVerdict("n", own.limit, Verdict(True, 5, 0, 0, 0))]) == {}
    assert headers_of([]) == {}
