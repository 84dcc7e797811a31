"""Which requests a policy counts, under which subject, and with which limit."""

from ipaddress import IPv4Address, IPv4Network

import pytest

from kvstore.errors import InvalidArgument
from kvstore.rules.limits.matching import Rule, matches
from kvstore.rules.limits.policy import parse_policy
from kvstore.rules.limits.subject import caller, subject_of_address
from kvstore.rules.patterns import Pattern


def rule(name="web", **fields):
    return Rule(name, parse_policy({"by": "user", "rate": 100, "period": "minute"} | fields), revision=7)


def subject(rule, **who):
    match = rule.match(caller(**who))
    return match and match.subject


@pytest.mark.parametrize(
    ("by", "who", "counted_as"),
    [
        ("user", {"user": "ann"}, "user:ann"),
        ("user", {"ip": "203.0.113.7"}, None),
        ("ip", {"ip": "203.0.113.7"}, "ip:203.0.113.7"),
        ("ip", {"ip": "::ffff:203.0.113.7"}, "ip:203.0.113.7"),
        ("ip", {"ip": "2001:db8:1:2:3:4:5:6"}, "ip:2001:db8:1:2::/64"),
        ("ip", {"ip": "fe80::1%eth0"}, "ip:fe80::/64"),
        ("all", {}, "all"),
        ("endpoint", {"endpoint": "GET /x?page=2"}, "endpoint:GET /x"),
        (["user", "ip"], {"user": "ann", "ip": "203.0.113.7"}, "user:ann\0ip:203.0.113.7"),
        (["user", "ip"], {"user": "ann"}, None),
    ],
)
def test_which_request_is_counted_under_which_subject(by, who, counted_as):
    assert subject(rule(by=by), **who) == counted_as


def test_keys_are_counted_by_their_hash():
    counted_as = subject(rule(by="key"), key="secret")
    assert "secret" not in counted_as
    assert subject(rule(by="key"), key=counted_as.removeprefix("key:")) == counted_as


def test_no_name_is_too_long_or_too_odd_to_be_counted():
    names = ["x" * 5000, "x" * 5001, "a\0ip:10.0.0.1", "\ud800"]
    subjects = {subject(rule(), user=name) for name in names}
    assert len(subjects) == len(names)
    assert max(map(len, subjects)) < 220
    assert not any("\0" in each for each in subjects)


def test_each_pattern_is_counted_apart():
    each = rule(by="endpoint", endpoints=["POST /login", "/users/*"])
    assert subject(each, endpoint="POST /login") == "endpoint:POST /login"
    assert subject(each, endpoint="GET /users/7") == subject(each, endpoint="PUT /users/8")
    assert subject(each, endpoint="GET /login") is None
    assert subject(each) is None


@pytest.mark.parametrize(
    ("who", "rate"),
    [
        ({}, 100),
        ({"tier": "premium"}, 1000),
        ({"tier": "free"}, 100),
        ({"tier": "premium", "ip": "10.1.2.3"}, 20),
        ({"tier": "premium", "ip": "10.9.2.3"}, None),
        ({"tier": "premium", "ip": "::ffff:10.1.2.3"}, 20),
        ({"tier": "premium", "ip": "2001:db8::1"}, 30),
        ({"user": "bob", "ip": "10.1.2.3", "tier": "premium"}, 5),
        ({"key": "secret", "ip": "10.1.2.3"}, 6),
    ],
)
def test_the_most_specific_rate_holds(who, rate):
    rates = {"tier:premium": 1000, "ip:10.0.0.0/8": "none", "ip:10.1.0.0/16": 20, "ip:2001:db8::/32": 30}
    found = rule(by="all", rates=rates | {"user:bob": 5, "key:secret": 6}).match(caller(**who))
    assert (found and found.limit.rate) == rate
    assert found is None or found.limit.revision == 7


def test_all_policies_that_count_a_caller():
    rules = [rule("users"), rule("addresses", by="ip"), rule("logins", by=["user", "endpoint"])]
    found = matches(rules, caller(user="ann", endpoint="POST /login"))
    assert [each.policy for each in found] == ["users", "logins"]
    assert {each.subject.partition("\0")[0] for each in found} == {"user:ann"}


@pytest.mark.parametrize("ip", ["localhost", "10.0.0.1:80", "[::1]", "10.0.0.0/8"])
def test_what_is_no_address(ip):
    with pytest.raises(InvalidArgument, match="ip must be an address like"):
        caller(ip=ip)


def test_a_user_or_tier_named_none_is_not_everybody_without_one():
    limited = rule(by="all", rates={"user:None": 1, "tier:None": 2})
    assert [limited.match(caller(**who)).limit.rate for who in ({}, {"user": "None"})] == [100, 1]


def test_the_smallest_network_counts_and_is_found_without_trying_each(monkeypatch):
    rates = {f"ip:10.{number}.0.0/16": number + 1 for number in range(200)}
    limited = rule(by="ip", rates=rates | {"ip:0.0.0.0/0": 500, "ip:10.7.7.7": 600, "ip:::/64": 700})
    tried = []
    monkeypatch.setattr(IPv4Network, "__contains__", lambda network, address: tried.append(network))
    addresses = ("10.7.7.7", "10.7.7.8", "11.0.0.1", "::a07:707", "2001:db8::1")
    assert [limited.match(caller(ip=each)).limit.rate for each in addresses] == [600, 8, 500, 700, 100]
    assert not tried


def test_of_many_patterns_the_first_that_covers_counts_and_few_are_tried(monkeypatch):
    special = ["/a/*/x", "POST /a/b", "/a/b/", "/a/b/c/*", "/a/*", "/", "/*/z", "/café"]
    few, many = (
        rule(by="endpoint", endpoints=[*(f"/other/{number}" for number in range(count)), *special])
        for count in (0, 500)
    )
    tried, covers = [], Pattern.covers
    monkeypatch.setattr(Pattern, "covers", lambda pattern, text: tried.append(text) or covers(pattern, text))
    paths = (
        "/a/b/x",
        "/a/b",
        "/a/b/",
        "/a/b/c",
        "/a/b/c/" + "d" * 99,
        "/ab",
        "/a",
        "/",
        "/q/z",
        "/caf%C3%A9",
    )
    for endpoint in (*paths, *(f"POST {path}" for path in paths), "no path"):
        assert subject(many, endpoint=endpoint) == subject(few, endpoint=endpoint)
    assert len(tried) < 500


def test_the_short_path_for_addresses_agrees_with_ipaddress():
    for octet in (*map(str, range(300)), "01", "00", "", "1.1", "+1", "1_0", "\u0661", "1\n"):
        for text in (f"{octet}.0.0.1", f"10.0.0.{octet}"):
            try:
                expected = IPv4Address(text.strip())
            except ValueError:
                with pytest.raises(InvalidArgument):
                    subject_of_address(text)
            else:
                assert (caller(ip=text).address, subject_of_address(text)) == (expected, f"ip:{expected}")


@pytest.mark.parametrize("other_count", [0, 20], ids=["tried in turn", "indexed"])
@pytest.mark.parametrize(
    "path", ["/café/Login", "/CAF%C3%89/login", "/café/log\u0131n", "/api/CAFÉ/LOGIN? under /api"]
)
def test_no_case_of_a_path_passes_a_policy(path, other_count):
    each = rule(by="endpoint", endpoints=["POST /café/Login", *(f"/{n}" for n in range(other_count))])
    assert subject(each, endpoint=f"POST {path}") == "endpoint:POST /café/Login"
    assert subject(each, endpoint=f"GET {path}") is None


def test_all_cases_of_an_endpoint_share_a_counter():
    each = rule(by="endpoint")
    assert subject(each, endpoint="GET /Report") == "endpoint:GET /report"
    assert each.match_subject("endpoint:GET /REPORT").subject == "endpoint:GET /report"


@pytest.mark.parametrize("others", [0, 20], ids=["listed", "indexed"])
@pytest.mark.parametrize("endpoint", ["/exports/7", "//Exports/7?x=1", "/api/exports/7? under /api"])
def test_an_endpoint_without_its_method_is_refused_if_a_policy_depends_on_it(endpoint, others):
    exports = rule("exports", endpoints=["POST /exports/{id}", *(f"/other/{n}" for n in range(others))])
    with pytest.raises(InvalidArgument, match=r"begin with its method.*exports.*'POST /exports/\{id\}'"):
        matches([exports], caller(user="ann", endpoint=endpoint))


def test_an_endpoint_needs_no_method_where_that_changes_no_verdict():
    rules = [
        rule("elsewhere", endpoints=["POST /imports"]),
        rule("by-address", by="ip", endpoints=["POST /exports"]),
        rule("exempt", endpoints=["POST /exports"], rates={"user:ann": "none"}),
        rule("shadow", endpoints=["POST /exports"], shadow=True),
        rule("any-method", endpoints=["POST /exports", "/exports"]),
    ]
    assert [each.policy for each in matches(rules, caller(user="ann", endpoint="/exports"))] == ["any-method"]


@pytest.mark.parametrize("endpoint", ["POST http://shop.example/exports", "POST exports", "exports"])
def test_an_endpoint_that_is_no_path_is_refused_if_it_escapes_all_policies(endpoint):
    sender, exports = caller(user="ann", endpoint=endpoint), rule(endpoints=["POST /exports"])
    for rules in ([exports], [exports, rule("all", shadow=True)], [rule("ip", by="ip"), exports]):
        with pytest.raises(InvalidArgument, match="must be a method and a path"):
            matches(rules, sender)
    assert len(matches([exports, rule("all")], sender)) == 1
    assert not matches([rule(by="ip"), rule(endpoints=["/exports"], shadow=True)], sender)
    for other in (None, "OPTIONS *", "GET /other", "/other"):
        assert not matches([exports], caller(user="ann", endpoint=other))
