"""`kvgateway --workers`: real processes, which are signalled and killed."""

import json
import os
import signal
import socket
from contextlib import contextmanager
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from kvstore.errors import Fatal
from kvstore.gateway.config.loading import Source, load
from kvstore.gateway.workers.process import WorkerProcess
from kvstore.gateway.workers.supervisor import Supervisor
from tests.support.gateway_process import Process, gateway, service, to
from tests.support.processes import is_alive, until


@contextmanager
def two_workers(directory):
    """At its end the supervisor is killed, and the workers must follow."""
    with service("a") as api, gateway(directory, to(api.url), "--workers", "2") as running:
        yield running
        workers = workers_of(running) if running.process.poll() is None else []
    until(lambda: not any(map(is_alive, workers)))


def workers_of(running):
    pid = running.process.pid
    return [int(each) for each in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def metric(running, name):
    families = text_string_to_metric_families(running.admin("/metrics")[1].decode())
    [value] = [sample.value for family in families for sample in family.samples if sample.name == name]
    return value


@pytest.mark.slow
def test_workers_share_the_port_the_metrics_and_the_log_and_stop_together(tmp_path):
    with two_workers(tmp_path) as running:
        workers = workers_of(running)
        assert {running.ask("/") for _ in range(40)} == {(200, b"a")}
        assert metric(running, "kvgateway_requests_total") == 40
        assert metric(running, "kvgateway_request_duration_seconds_count") == 40
        assert (metric(running, "kvgateway_workers"), metric(running, "kvgateway_config_good")) == (2, 1)
        assert "/{part1}" in json.loads(running.admin("/openapi.json")[1])["paths"]
        running.process.terminate()
        until(lambda: running.admin("/readyz")[0] == 503)
        running.process.terminate()
        assert running.process.wait(30) == 0
    assert not any(map(is_alive, workers))
    ids = [json.loads(line)["id"] for line in running.out.read_text().splitlines()]
    assert (len(ids), len({each.partition("-")[0] for each in ids})) == (40, 2)
    assert "Traceback" not in running.err.read_text()


@pytest.mark.slow
def test_dead_workers_are_replaced_with_the_last_valid_configuration_and_keep_their_counts(tmp_path):
    with service("b") as other, two_workers(tmp_path) as running:
        running.file.write_text(to(other.url))
        running.process.send_signal(signal.SIGHUP)
        until(lambda: running.err.read_text().count("reloaded the configuration") == 2)
        assert {running.ask("/") for _ in range(20)} == {(200, b"b")}
        running.file.write_text("routes: 5")
        until(lambda: metric(running, "kvgateway_config_good") == 0)
        for worker in workers_of(running):
            os.kill(worker, signal.SIGKILL)
        until(lambda: metric(running, "kvgateway_worker_restarts_total") == 2)
        until(lambda: metric(running, "kvgateway_workers") == 2)
        assert {running.ask("/") for _ in range(20)} == {(200, b"b")}
        assert metric(running, "kvgateway_requests_total") == 40
        assert "not reloaded" in running.readiness()["warnings"][0]


@pytest.mark.slow
def test_a_worker_that_does_not_answer_makes_the_gateway_unready(tmp_path):
    with two_workers(tmp_path) as running:
        worker = workers_of(running)[0]
        os.kill(worker, signal.SIGSTOP)
        try:
            assert "does not answer" in running.readiness()["checks"]["workers"]
        finally:
            os.kill(worker, signal.SIGCONT)
        until(lambda: running.admin("/readyz")[0] == 200)


async def test_no_worker_is_started_if_the_admin_port_is_taken(monkeypatch):
    started = []

    async def run(*arguments):
        started.append(arguments)
        return 1

    monkeypatch.setattr(WorkerProcess, "run", run)
    with socket.create_server(("127.0.0.1", 0)) as held:
        admin = f"127.0.0.1:{held.getsockname()[1]}"
        source = Source(None, {"KVGATEWAY_ADMIN": admin, "KVGATEWAY_ROUTES": "/*=http://127.0.0.1:1"})
        with pytest.raises(Fatal, match="admin: cannot listen"):
            await Supervisor(source, load(source), 2).run()
    assert not started


@pytest.mark.slow
@pytest.mark.parametrize("setting", ["listen", "admin"])
def test_an_address_in_use_ends_the_gateway(tmp_path, setting):
    with socket.create_server(("127.0.0.1", 0)) as held:
        taken = {f"KVGATEWAY_{setting.upper()}": f"127.0.0.1:{held.getsockname()[1]}"}
        running = Process(tmp_path, to("http://127.0.0.1:1"), "--workers", "2", **taken)
    assert running.process.wait(30) == 1
    assert f"{setting}: cannot listen" in running.err.read_text()
