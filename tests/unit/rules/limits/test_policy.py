"""Parsing policies, and the error messages for invalid policies."""

import pytest
import yaml

from kvstore.errors import InvalidArgument
from kvstore.rules.limits.limit import Algorithm, Limit
from kvstore.rules.limits.policy import (
    as_written,
    document_of,
    parse_limit,
    parse_new_policy,
    parse_own_limit,
    parse_policies,
    parse_policy,
)

FILE = """
api-minute:
  by: user
  endpoints: ["POST /api/*"]
  rate: 100
  period: minute
  algorithm: sliding-log
  rates: {"tier:premium": 1000, "ip:10.0.0.0/8": none, "user:bob": 5}
  on_outage: closed
  prefetch: 0.1
logins: {by: [ip, endpoint], rate: 5/minute}
"""


def policy(**fields):
    return {"by": "user", "rate": 100, "period": "minute"} | fields


def test_a_file_of_policies():
    policies = parse_policies(yaml.safe_load(FILE))
    api, logins = policies["api-minute"], policies["logins"]
    assert (api.by, api.endpoints, api.rate, api.period_ms) == (("user",), ("POST /api/*",), 100, 60_000)
    assert api.rates == {"tier:premium": 1000, "ip:10.0.0.0/8": None, "user:bob": 5}
    assert (api.on_outage, api.prefetch) == ("closed", 0.1)
    assert (logins.by, logins.rate, logins.period_ms) == (("ip", "endpoint"), 5, 60_000)
    assert (logins.algorithm, logins.on_outage, logins.prefetch) == (Algorithm.SLIDING_LOG, "local", 0)
    for each in policies.values():
        assert parse_policy(document_of(each)) == each


@pytest.mark.parametrize(
    ("period", "ms"),
    [("second", 1000), ("Minute", 60_000), ("hours", 3_600_000), ("day", 86_400_000), ("10s", 10_000)]
    + [("1 minute", 60_000), ("500ms", 500), ("1.5m", 90_000), (30, 30_000), ("7d", 604_800_000)],
)
def test_periods(period, ms):
    assert parse_policy(policy(period=period)).period_ms == ms
    assert parse_policy(document_of(parse_policy(policy(period=period)))).period_ms == ms


def test_a_policy_is_shown_as_people_write_it():
    shown = document_of(parse_policy(policy(period="10s", endpoints="/x", algorithm="token-bucket")))
    assert shown == {
        "by": "user",
        "endpoints": ["/x"],
        "rate": 100,
        "period": "10s",
        "algorithm": "token-bucket",
        "burst": 100,
        "on_outage": "local",
        "prefetch": 0.0,
    }


@pytest.mark.parametrize(
    ("given", "same_as"),
    [
        ({"rate": "100"}, {}),
        ({"rate": 100.0}, {}),
        ({"rate": "1_000"}, {"rate": 1000}),
        ({"rate": "100 per minute", "period": None}, {}),
        ({"by": ["User"]}, {}),
        ({"endpoints": "post /api/*/"}, {"endpoints": ["POST /api/*"]}),
        ({"algorithm": "Sliding_Log"}, {}),
        ({"prefetch": "10%"}, {"prefetch": 0.1}),
        ({"rates": {"ip:::ffff:10.1.2.3/104": None}}, {"rates": {"ip:10.0.0.0/8": "none"}}),
        ({"rates": None, "endpoints": None, "on_outage": None}, {}),
    ],
)
def test_other_ways_to_write_the_same(given, same_as):
    assert parse_policy(policy(**given)) == parse_policy(policy(**same_as))


@pytest.mark.parametrize(
    ("given", "field", "message"),
    [
        ({"by": None}, "by", "missing"),
        ({"by": "name"}, "by", "one or more of user, key, ip, endpoint, all"),
        ({"by": []}, "by", "one or more of"),
        ({"by": ["all", "user"]}, "by", "all cannot be combined"),
        ({"by": ["user", "user"]}, "by", "different"),
        ({"rate": None}, "rate", "missing"),
        ({"rate": -1}, "rate", "from 0 to"),
        ({"rate": 1.5}, "rate", "whole number"),
        ({"rate": True}, "rate", "whole number"),
        ({"rate": "1,000"}, "rate", "whole number"),
        ({"rate": float("inf")}, "rate", "whole number"),
        ({"rate": 10_001}, "rate", "at most 10000 with sliding-log"),
        ({"rate": "5/minute"}, "period", "left out"),
        ({"period": None}, "period", "missing"),
        ({"period": "fortnight"}, "period", "second, minute, hour, day"),
        ({"period": ""}, "period", "second, minute, hour, day"),
        ({"period": True}, "period", "second, minute, hour, day"),
        ({"period": 0}, "period", "from 1ms to 31 days"),
        ({"period": "32d"}, "period", "from 1ms to 31 days"),
        ({"algorithm": "leaky"}, "algorithm", "one of sliding-log"),
        ({"burst": 5}, "burst", "only token-bucket"),
        ({"algorithm": "token-bucket", "burst": 0}, "burst", "from 1 to"),
        ({"algorithm": "token-bucket", "rate": 1000, "period": "1s", "burst": 49}, "burst", "from 50 to"),
        ({"endpoints": ["api"]}, "endpoints", "like"),
        ({"rates": [5]}, "rates", "by caller"),
        ({"rates": {"bob": 5}}, "rates", "user:NAME"),
        ({"rates": {"ip:10.0.0.0/40": 5}}, "rates", "networks"),
        ({"rates": {"user:bob": "five"}}, "rates.user:bob", "whole number"),
        ({"rates": {"ip:10.0.0.0/8": 1, "ip:10.1.0.0/8": 2}}, "rates", "one rate for ip:10.0.0.0/8"),
        ({"on_outage": False}, "on_outage", "one of open, closed, local"),
        ({"prefetch": 2}, "prefetch", "from 0 to 1"),
        ({"prefetch": float("nan")}, "prefetch", "from 0 to 1"),
        ({"prefetch": 0.1, "algorithm": "leaky-bucket"}, "prefetch", "leaky-bucket"),
        ({"endpoint": "/x"}, "endpoint", "did you mean endpoints"),
    ],
)
def test_errors_name_the_field_and_what_it_takes(given, field, message):
    with pytest.raises(InvalidArgument, match=rf"^web\.{field}.*{message}") as caught:
        parse_policies({"web": policy(**given)})
    assert caught.value.fields["field"] == f"web.{field}"


@pytest.mark.parametrize("document", [None, [], "x", {"a b": policy()}, {"a": 5}, {5: policy()}])
def test_what_is_no_set_of_policies(document):
    with pytest.raises(InvalidArgument):
        parse_policies(document)


def test_a_key_is_kept_as_its_hash():
    rates = parse_policy(policy(rates={"key:secret": 5})).rates
    assert list(rates) == ["key:sha256:2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b"]
    assert parse_policy(policy(rates=rates)).rates == rates


def test_a_burst_grows_with_the_rate():
    bucket = parse_policy(policy(algorithm="token-bucket", burst=20, rates={"tier:premium": 1000}))
    assert bucket.limit(3) == Limit(Algorithm.TOKEN_BUCKET, 100, 60_000, 20, 3)
    assert bucket.limit(3, 1000) == Limit(Algorithm.TOKEN_BUCKET, 1000, 60_000, 200, 3)
    assert parse_policy(policy(algorithm="token-bucket")).burst == 100


def test_numbers_alone():
    assert parse_limit({"rate": "10/s"}) == Limit(Algorithm.SLIDING_LOG, 10, 1000)
    with pytest.raises(InvalidArgument, match="by: no such field"):
        parse_limit({"rate": "10/s", "by": "user"})


def test_limits_that_a_check_brings():
    given = {"name": "token", "subject": "7f", "rate": 100, "period": "minute", "revision": 3}
    own = parse_own_limit(given)
    assert (own.name, own.subject) == ("token", "7f")
    assert own.limit == Limit(Algorithm.SLIDING_LOG, 100, 60_000, revision=3)
    assert parse_own_limit(given | {"rate": None}).limit.only_counts
    assert not own.limit.only_counts
    with pytest.raises(InvalidArgument, match="^subject"):
        parse_own_limit(given | {"subject": ""})
    with pytest.raises(InvalidArgument, match="^revision"):
        parse_own_limit(given | {"revision": -1})


def test_a_rate_may_have_its_own_period():
    rates = {"tier:free": "2880/day", "tier:fast": "10/second", "user:a:b": "1/hour", "tier:same": "5/minute"}
    parsed = parse_policy({"by": "user", "rate": "100/minute", "rates": rates})
    assert document_of(parsed)["rates"] == rates | {"tier:same": 5}
    assert parse_policy(document_of(parsed)) == parsed


def test_a_stored_approximation_is_read_as_its_exact_rate():
    parsed = parse_policy({"by": "user", "rate": 100, "period": "minute", "rates": {"user:a:b": "2880/day"}})
    stored = document_of(parsed) | {"rates": {"user:a:b": 2, "tier:$kvstore.period:day:user:a:b": 2880}}
    assert parse_policy(stored) == parsed
    assert as_written(stored) == document_of(parsed)


def test_a_bucket_with_a_shorter_period_keeps_the_least_burst():
    parsed = parse_policy({"by": "user", "rate": "1000/day", "algorithm": "token-bucket", "burst": 1})
    assert parsed.limit(1, 1000, 1000).burst == 50


@pytest.mark.parametrize(("rate", "burst"), [(2, 2), (50, 20), (1000, 200)])
def test_a_rate_with_its_own_period_keeps_the_burst_that_it_can_use(rate, burst):
    parsed = parse_policy({"by": "key", "rate": "100/second", "algorithm": "token-bucket", "burst": 20})
    assert parsed.limit(1, rate, 86_400_000).burst == burst
    assert parsed.limit(1, 50).burst == 10


@pytest.mark.parametrize(
    ("usual", "stored"),
    [
        ("sliding-window-log", "sliding-log"),
        ("moving_window", "sliding-log"),
        ("Sliding Window Counter", "sliding-counter"),
        ("fixed-window-counter", "fixed-window"),
    ],
)
def test_an_algorithm_is_accepted_by_its_usual_name_and_stored_by_its_own(usual, stored):
    given, released = ({"rate": "5/s", "algorithm": name} for name in (usual, stored))
    own = {"name": "a", "subject": "b"}
    assert parse_limit(given) == parse_limit(released)
    assert parse_own_limit(own | given) == parse_own_limit(own | released)
    policy = parse_policy({"by": "user", **given})
    assert document_of(policy)["algorithm"] == stored


@pytest.mark.parametrize("name", ["sliding", "sliding-window", "Rolling_Window"])
def test_a_name_that_fits_both_sliding_windows_is_refused_with_the_choice(name):
    with pytest.raises(InvalidArgument, match=r"sliding-log \(an exact .* or sliding-counter \(an approx"):
        parse_limit({"rate": "5/s", "algorithm": name})


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"endpoints": []}, "endpoints"),
        ({"endpoints": ""}, "endpoints"),
        ({"rate": 10.000}, "rate"),
        ({"algorithm": "token-bucket", "burst": 10.000}, "burst"),
        ({"rates": {"tier:gold": 10.000}}, "rates.tier:gold"),
    ],
)
def test_slips_are_refused_in_a_new_policy_but_a_stored_one_loads(fields, field):
    document = {"by": "all", "rate": 10, "period": "hour"} | fields
    with pytest.raises(InvalidArgument) as raised:
        parse_new_policy(document)
    assert raised.value.fields["field"] == field
    assert (parse_policy(document).rate, parse_policy(document).endpoints) == (10, ())
