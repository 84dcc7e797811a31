"""A limiter without room for a new counter says so, or with `on_full: closed` refuses."""

import threading
import time

import pytest

from kvstore.apps import Limiter
from kvstore.apps.limits import shared_limits
from kvstore.base.config.settings import Limits
from kvstore.client import Client, InvalidArgument
from kvstore.node.telemetry.metrics import NodeMetrics
from kvstore.rules.limits.counters import Counters
from kvstore.rules.limits.policy import ALGORITHMS, parse_limit, parse_policy
from kvstore.server.measures import measures_of
from kvstore.server.scrape import fill_overflows
from kvstore.service.diagnosis import checks
from kvstore.service.diagnosis.samples import ClusterSample, Metrics, NodeScrape
from tests.support.live_cluster import LiveCluster

USERS = [f"u{number:02}" for number in range(40)]


@pytest.fixture
def cluster():
    """Each shard has room for four counters of a policy."""
    with LiveCluster(2, limits=Limits(policy_bytes_max=4000)) as made:
        yield made


def admitted(cluster, users, **fields):
    answer = cluster.ask("POST", "/v1/limits/check", {"checks": [{"user": each, **fields} for each in users]})
    return [user for user, result in zip(users, answer["results"], strict=True) if result["allowed"]]


def diagnosis(cluster):
    scrapes = {}
    for name, process in cluster._sim.processes.items():
        fill_overflows(metrics := NodeMetrics(), process.node)
        scrapes[name] = NodeScrape(Metrics(measures_of(metrics).series))
    total = sum(each.metrics.total("kv_limit_overflows") for each in scrapes.values())
    return total, checks._rate_limits(ClusterSample(0.0, None, [], [], scrapes))


@pytest.mark.parametrize("on_full", ["open", "closed"])
def test_a_full_local_limiter_warns_once_and_counts_its_overflows(on_full, caplog):
    limiter = Limiter("1/hour", bytes_max=1 << 20, on_full=on_full)
    assert all(limiter.allow(each * 100_000) for each in USERS[:3])
    assert (limiter.overflows, caplog.text) == (0, "")
    assert [limiter.allow("new" * 100_000) for _ in range(5)] == [on_full == "open"] * 5
    assert (limiter.overflows, caplog.text.count("'1/hour' has filled bytes_max")) == (5, 1)


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_strict_counters_forget_no_charge_and_admit_new_names_once_there_is_room(algorithm):
    now_s, limit = 0, parse_limit({"rate": "5/hour", "algorithm": algorithm})
    counters = Counters(2000, lambda: now_s * 10**9, threading.Lock(), time.sleep, is_strict=True)
    passed = [each for each in USERS * 8 if counters.charge(each, limit).allowed]
    assert {passed.count(each) for each in USERS} == {0, 5}
    now_s = 3 * 3600
    assert counters.charge("new", limit).allowed


def test_a_full_policy_is_named_in_the_log_the_metric_and_doctor_for_a_while(cluster, caplog):
    cluster.put_policy("sms", {"by": "user", "rate": "1/hour"})
    cluster.put_policy("site", {"by": "all", "rate": "1000/hour"})
    assert admitted(cluster, USERS) == USERS
    uncounted = admitted(cluster, USERS)
    total, [finding] = diagnosis(cluster)
    assert total == 2 * len(uncounted)
    assert (finding.state, finding.found) == ("warning", "no room to count new callers: sms")
    assert "limits.policy_bytes_max" in finding.next
    assert caplog.text.count("the policy sms have filled limits.policy_bytes_max") == len(cluster.names)
    cluster.advance(601)
    assert diagnosis(cluster) == (0, [])


def test_a_closed_policy_admits_only_what_it_counts_and_a_refusal_charges_no_other(cluster):
    cluster.put_policy("logins", {"by": "user", "rate": "3/minute", "on_full": "closed"})
    cluster.put_policy("site", {"by": "all", "rate": "1000/hour"})
    passed = admitted(cluster, USERS * 5)
    assert {passed.count(each) for each in USERS} == {0, 3}
    cluster.advance(0.1)
    assert cluster.ask("POST", "/v1/limits/peek", {})["limits"][0]["remaining"] == 1000 - len(passed)
    assert diagnosis(cluster)[0] == 5 * len({*USERS} - {*passed})
    with Client(*cluster.endpoints, timeout=60) as kv:
        verdict = Limiter(kv).check(user="new")
    assert (verdict.allowed, verdict.policy, verdict.retry_after) == (False, "logins", 60)
    cluster.advance(120)
    assert admitted(cluster, ["new"])


@pytest.mark.slow
def test_a_closed_policy_also_refuses_when_the_counters_of_an_outage_are_full(cluster, monkeypatch, caplog):
    monkeypatch.setattr(shared_limits, "OUTAGE_BYTES_MAX", 1000)
    cluster.put_policy("logins", {"by": "user", "rate": "3/hour", "on_full": "closed"})
    with Client(*cluster.endpoints, timeout=60) as kv:
        limiter = Limiter(kv)
        limiter.check()
        assert limiter._has_policies.wait(60)
        cluster.stop()
        passed = [each for each in USERS * 5 if limiter.check(user=each, timeout=0.01).allowed]
    assert {passed.count(each) for each in USERS} == {0, 3}
    assert caplog.text.count("no room to count new callers of logins") == 1


def test_wrong_options_are_refused():
    policy = {"by": "user", "rate": "3/hour"}
    with pytest.raises(InvalidArgument, match="prefetch must be 0 with `on_full: closed`"):
        parse_policy(policy | {"on_full": "closed", "prefetch": 0.1})
    with pytest.raises(InvalidArgument, match='on_full must be "open" or "closed"'):
        Limiter("1/hour", on_full="refuse")
