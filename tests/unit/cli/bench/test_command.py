"""kvctl bench: its report, its checks, and the load that it generates."""

import json
import os
import signal
import threading

import pytest

from kvstore.cli.bench.load import KEY_FORMAT
from tests.support.live_cluster import LiveCluster, problem
from tests.support.processes import until
from tests.support.shares import few
from tests.unit.cli.conftest import Run, cluster_of

QUICK = ("-c", "4", "-n", "60", "--keys", "20", "--keep")


@pytest.mark.parametrize("operation", ["put", "get", "mixed", "batch"])
def test_every_operation_is_measured(run: Run, cluster: LiveCluster, operation: str) -> None:
    done = run("bench", operation, *QUICK, "--batch", "5", "-o", "json")
    assert done.exit_code == 0, done.stderr
    figures = json.loads(done.stdout)
    assert figures["requests"] == 60
    assert figures["operations"] == (300 if operation == "batch" else 60)
    assert figures["errors"] == 0
    latency = figures["latency_ms"]
    assert 0 < latency["p50"] <= latency["p90"] <= latency["p99"] <= latency["max"]
    assert sum(row["count"] for row in figures["histogram_us"]) == 60
    assert {key[: len("bench/")] for key in cluster.keys} == {b"bench/"}


def test_values_have_the_size_asked_for(run: Run, cluster: LiveCluster) -> None:
    run("bench", "put", *QUICK, "--value-bytes", "100")
    assert {len(stored.value) for stored in cluster.keys.values()} == {100}


@pytest.mark.slow
@cluster_of(3)
def test_direct_load_goes_to_each_keys_leader(run: Run, cluster: LiveCluster) -> None:
    assert run("bench", "put", *QUICK, "--direct").exit_code == 0
    for seen in cluster.requests("PUT"):
        key = seen.target.removeprefix("/v1/kv/").replace("%2F", "/").encode()
        assert seen.node == cluster.leaders[cluster.map.shard_of(key)]


def test_reading_writes_the_keys_first(run: Run, cluster: LiveCluster) -> None:
    assert run("bench", "get", *QUICK).exit_code == 0
    assert sorted(cluster.keys) == [(KEY_FORMAT % number).encode() for number in range(20)]


@pytest.mark.slow
@pytest.mark.parametrize("operation", ["put", "mixed"])
def test_the_keys_of_a_load_are_removed_and_no_others(run: Run, cluster: LiveCluster, operation: str) -> None:
    mine = ["bench/000000020", "bench/0000000notes", "bench/0000001", "bench/results", "benchmark"]
    for name in mine:
        run("put", name, "mine")
    assert run("bench", operation, "-c", "4", "-n", "60", "--keys", "20").exit_code == 0
    assert len(cluster.requests("PUT")) > 20
    assert sorted(cluster.keys) == [each.encode() for each in mine]


@pytest.mark.slow
def test_keys_that_cannot_be_removed_are_named(run: Run, cluster: LiveCluster) -> None:
    cluster.before = lambda seen: problem(403, "denied") if seen.method == "DELETE" else None
    done = run("bench", "put", "-c", "4", "-n", "60", "--keys", "101", "-o", "json")
    assert (done.exit_code, json.loads(done.stdout)["requests"]) == (0, 60)
    assert "kvctl del --prefix bench/000000 --yes" in done.stderr


@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143)])
def test_an_interrupted_load_removes_its_keys_too(
    run: Run, cluster: LiveCluster, number: int, code: int
) -> None:
    def interrupt() -> None:
        until(lambda: len(cluster.requests("PUT")) > 30)
        os.kill(os.getpid(), number)

    interrupting = threading.Thread(target=interrupt)
    interrupting.start()
    assert run("bench", "put", "-c", "4", "-d", "1m", "--keys", "20").exit_code == code
    interrupting.join()
    assert not cluster.keys


def test_a_check_that_fails_exits_7_behind_the_figures(run: Run) -> None:
    done = run("bench", "put", *QUICK, "--check", "p99<1us", "--check", "errors<1", "-o", "json")
    assert done.exit_code == 7
    assert "p99<1us" in done.stderr
    assert "errors<1" not in done.stderr
    assert json.loads(done.stdout)["requests"] == 60


def test_checks_that_hold_exit_0(run: Run) -> None:
    checks = (
        "--check",
        "p99<20s",
        "--check",
        "throughput>1",
        "--check",
        "errors<=0",
        "--check",
        "max >= 1us",
    )
    assert run("bench", "put", *QUICK, *checks).exit_code == 0


@pytest.mark.parametrize(
    "check", few(["p98<1ms", "p99", "p99<1", "throughput<1ms", "p99=1ms", "p99<1.2.3ms", ""], 2)
)
def test_a_check_that_is_none_is_wrong_usage(run: Run, check: str) -> None:
    assert run("bench", "put", *QUICK, "--check", check).exit_code == 2


@pytest.mark.slow
def test_errors_are_counted_by_kind_and_never_as_latency(run: Run, cluster: LiveCluster) -> None:
    count = iter(range(1000))
    cluster.before = lambda seen: problem(503, "no-leader") if next(count) % 2 else None
    figures = json.loads(run("bench", "put", *QUICK, "-o", "json").stdout)
    assert figures["errors_by_kind"] == {"HTTP 503": 30}
    assert figures["requests"] == 30


def test_no_answer_at_all_exits_6(run: Run, cluster: LiveCluster) -> None:
    cluster.stop()
    done = run("bench", "put", "-c", "2", "-d", "200ms")
    assert done.exit_code == 6
    assert "refused=" in done.stdout


def test_a_duration_ends_the_load(run: Run) -> None:
    figures = json.loads(run("bench", "put", "-c", "2", "-d", "300ms", "--keys", "5", "-o", "json").stdout)
    assert 0.3 <= figures["seconds"] < 10.0, "without -d it takes ten"
    assert figures["requests"] > 0


def test_people_see_bars(run: Run) -> None:
    shown = run("bench", "put", *QUICK).stdout
    assert "p99" in shown
    assert "###" in shown


def test_a_duration_and_a_count_exclude_each_other(run: Run) -> None:
    assert run("bench", "-n", "1", "-d", "1s").exit_code == 2
