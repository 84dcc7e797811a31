"""Shadow policies and blocks in a process, and a process that starts during an outage."""

import asyncio
from contextlib import contextmanager

import pytest

from kvstore.apps import AsyncLimiter, Limiter
from kvstore.client import AsyncClient, Client
from kvstore.errors import InvalidArgument
from tests.support.live_cluster import LiveCluster, problem
from tests.support.processes import until
from tests.unit.apps.file_writes import wait_for_files


@pytest.fixture
def cluster():
    with LiveCluster(1) as cluster:
        yield cluster


@pytest.fixture(params=["async", "blocking"])
def process(cluster, request):
    """`with process(**options) as check:` is the life of one limiter."""
    endpoints = cluster.endpoints

    @contextmanager
    def blocking(**options):
        with Client(*endpoints) as kv:
            yield Limiter(kv, **options).check

    @contextmanager
    def on_asyncio(**options):
        with asyncio.Runner() as runner:
            kv = AsyncClient(*endpoints)
            limiter = AsyncLimiter(kv, **options)
            yield lambda **who: runner.run(limiter.check(**who))
            runner.run(limiter.close())
            runner.run(kv.close())

    return blocking if request.param == "blocking" else on_asyncio


def save_policies(process, file):
    def is_saved():
        check(user="saver")  # A limit may refuse it before the file is written.
        return file.exists()

    with process(file=file) as check:
        until(is_saved)
    wait_for_files()


@pytest.mark.slow
def test_a_shadow_policy_with_prefetch_is_counted_exactly_and_never_refuses(cluster, process):
    cluster.put_policy("real", {"by": "user", "rate": "9000/minute", "prefetch": 0.5})
    cluster.put_policy("tried", {"by": "user", "rate": "10/minute", "prefetch": 0.5, "shadow": True})
    with process() as check:
        verdicts = [check(user="ann") for _ in range(12)]
    assert {(each.allowed, each.policy) for each in verdicts} == {(True, "real")}
    assert [each.would_refuse for each in verdicts] == [()] * 10 + [("tried",)] * 2


def test_a_block_is_named_in_the_verdict(cluster, process):
    cluster.put_policy("none", {"by": "user", "rate": 0, "prefetch": 0.5})
    with process() as check:
        verdict = check(user="ann")
    assert (verdict.status, verdict.is_blocked, verdict.headers["Retry-After"]) == (429, True, "60")
    assert verdict.problem()["violated-policies"] == ["none"]


def test_a_start_during_an_outage_goes_by_the_file(cluster, process, tmp_path):
    cluster.put_policy("api", {"by": "user", "rate": "3/hour"})
    cluster.put_policy(
        "bans", {"by": "user", "rate": "9/hour", "rates": {"user:eve": 0}, "on_outage": "open"}
    )
    cluster.put_policy("strict", {"by": "key", "rate": "9/hour", "on_outage": "closed"})
    cluster.put_policy("tried", {"by": "user", "rate": "1/hour", "shadow": True})
    cluster.put_policy("tried2", {"by": "user", "rate": "9/hour", "shadow": True, "on_outage": "closed"})
    save_policies(process, tmp_path / "policies")
    cluster.stop()
    with process(file=tmp_path / "policies", without_policies="closed") as check:
        verdicts = [check(user="ann") for _ in range(4)]
        assert [each.allowed for each in verdicts] == [True, True, True, False]
        assert [each.would_refuse for each in verdicts[:2]] == [("tried2",), ("tried", "tried2")]
        assert check(user="eve").is_blocked
        assert check(key="k").status == 503


def test_the_cluster_overrules_an_old_file(cluster, process, tmp_path):
    save_policies(process, tmp_path / "policies")
    cluster.put_policy("none", {"by": "user", "rate": 0})
    with process(file=tmp_path / "policies") as check:
        assert not check(user="ann").allowed


@pytest.mark.slow
@pytest.mark.parametrize("choice", ["open", "closed"])
def test_without_policies_the_choice_holds_until_the_cluster_answers(cluster, process, choice):
    cluster.put_policy("api", {"by": "user", "rate": "3/hour"})
    cluster.before = lambda seen: problem(503, "unavailable")
    with process(without_policies=choice) as check:
        verdicts = [check(user="ann", timeout=0.1) for _ in range(20)]
        assert {(each.allowed, each.is_outage) for each in verdicts} == {
            (choice == "open", choice == "closed")
        }
        cluster.before = lambda seen: None
        until(lambda: check(user="ann").policy == "api")


def test_a_timeout_of_the_program_is_no_outage(cluster, monkeypatch):
    """Programs raise TimeoutError from the handler of SIGALRM, wherever they happen to wait."""

    def interrupted(*_):
        raise TimeoutError("the program's own")

    cluster.put_policy("api", {"by": "user", "rate": "3/hour"})
    with Client(*cluster.endpoints) as kv:
        limiter = Limiter(kv)
        monkeypatch.setattr(limiter._coalescer, "combine", interrupted)
        with pytest.raises(TimeoutError, match="own"):
            limiter.check(user="ann")


def test_another_choice_is_refused():
    with Client("127.0.0.1:1") as kv, pytest.raises(InvalidArgument, match="without_policies must be"):
        Limiter(kv, without_policies="local")


def test_each_outage_is_logged_once(cluster, process, caplog):
    cluster.put_policy("api", {"by": "user", "rate": "900/hour", "on_outage": "open"})
    with process(without_policies="open") as check:
        for count in (1, 2):
            cluster.before = lambda seen: problem(503, "unavailable")
            assert all(check(user="ann", timeout=0.05).allowed for _ in range(2))
            assert caplog.text.count("rate limits cannot be checked") == count
            cluster.before = lambda seen: None
            until(lambda: check(user="ann").policy == "api")
    assert "all requests are admitted" in caplog.text


def test_bytes_max_for_the_clusters_limiter_is_logged(caplog):
    with Client("127.0.0.1:1") as kv:
        Limiter(kv, bytes_max=1 << 20)
    assert "bytes_max has no effect" in caplog.text


@pytest.mark.parametrize(("choice", "on_outage"), [("open", "closed"), ("closed", "open")])
def test_a_refusal_that_overtakes_the_policies_goes_by_them(cluster, process, monkeypatch, choice, on_outage):
    """A full disk refuses the first check at once, but the store can still tell its policies."""

    def hold_watch_until_refusal(seen):
        if "limits/check" in seen.target:
            refused.append(seen)
            return problem(507, "disk-full")
        return None if refused else problem(503, "unavailable")

    for module in ("async_limiter", "blocking_limiter"):
        monkeypatch.setattr(f"kvstore.apps.limits.{module}.SILENCE_S", 60.0)
    cluster.put_policy("api", {"by": "user", "rate": "3/hour", "on_outage": on_outage})
    refused, cluster.before = [], hold_watch_until_refusal
    with process(without_policies=choice) as check:
        assert check(user="ann").allowed == (on_outage == "open")
