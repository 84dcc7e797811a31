"""A node as a real process: it serves, stops cleanly, and reports why it cannot start."""

import os
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

from kvstore.base.config import parse_config
from kvstore.errors import Fatal
from kvstore.server import process as server
from kvstore.types import NodeId
from tests.support.processes import until
from tests.unit.server.node_process import WAIT_S, Process


@pytest.mark.slow
def test_it_serves_stops_cleanly_and_finds_its_data_again(tmp_path: Path) -> None:
    node = Process(tmp_path)
    for life in range(2):
        with node.running() as process:
            node.wait_until_ready(process)
            if life == 0:
                assert node.ask("PUT", "/v1/kv/a", b"kept")[0] == 201
            assert node.ask("GET", "/v1/kv/a") == (200, b"kept")
            process.send_signal(signal.SIGTERM)
            assert process.wait(WAIT_S) == 0, node.log.read_text()
    assert "is stopping" in node.log.read_text()


@pytest.mark.slow
def test_a_node_that_stops_says_so_first_and_serves_on_for_a_while(tmp_path: Path) -> None:
    node = Process(tmp_path, "timeouts: {drain_s: 60}")
    with node.running() as process:
        node.wait_until_ready(process)
        process.send_signal(signal.SIGTERM)
        end = time.monotonic() + WAIT_S
        while node.ask("GET", "/readyz")[0] == 200:
            assert time.monotonic() < end
        assert b"this node is stopping" in node.ask("GET", "/readyz")[1]
        assert node.ask("GET", "/livez")[0] == 200
        assert node.ask("PUT", "/v1/kv/a", b"late")[0] == 201
        process.send_signal(signal.SIGTERM)
        assert process.wait(WAIT_S) == 0, "a second signal ends the wait"


@pytest.mark.slow
def test_a_trace_that_cannot_be_written_is_one_line(tmp_path: Path) -> None:
    node = Process(tmp_path)
    with node.running(KVSTORE_RAFT_TRACE=str(tmp_path / "absent" / "trace")) as process:
        assert process.wait(WAIT_S) == 1
    [line] = node.log.read_text().splitlines()
    assert "n1 cannot start: KVSTORE_RAFT_TRACE: cannot write" in line
    assert "No such file or directory" in line


@pytest.mark.slow
def test_an_address_in_use_is_named_and_the_exit_code_is_1(tmp_path: Path) -> None:
    node = Process(tmp_path)
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", node.client))
        taken.listen()
        with node.running() as process:
            assert process.wait(WAIT_S) == 1
    assert f"cannot listen on client address 127.0.0.1:{node.client}" in node.log.read_text()


async def test_a_data_directory_that_is_none_keeps_a_node_from_starting(tmp_path: Path) -> None:
    Process(tmp_path)
    config = parse_config((tmp_path / "cluster.yaml").read_bytes())
    (tmp_path / "data").write_text("a file")
    with pytest.raises(Fatal, match="cannot be used: .*/data is a file, expected a directory"):
        server.Server(config, NodeId("n1"), str(tmp_path / "data" / "n1"))


def test_limits_of_the_http_server_come_from_the_configuration() -> None:
    config = parse_config(
        "\n".join(
            [
                "cluster: demo",
                "replication: 1",
                "limits: {connections_max: 17, connections_per_address_max: 5}",
                "timeouts: {idle_s: 3}",
                "nodes:",
                '  - {id: n1, client: "127.0.0.1:1", peer: "127.0.0.1:2"}',
            ]
        )
    )
    limits = server._http_limits(config)
    assert (limits.connections_max, limits.connections_per_address_max, limits.idle_s) == (17, 5, 3)
    assert limits.body_bytes_max == config.limits.batch_bytes_max


@pytest.mark.slow
def test_sighup_does_not_end_a_node(tmp_path: Path) -> None:
    node = Process(tmp_path)
    with node.running() as process:
        node.wait_until_ready(process)
        process.send_signal(signal.SIGHUP)
        until(lambda: process.poll() is not None or "SIGHUP" in node.log.read_text())
        assert process.poll() is None
        assert node.ask("GET", "/readyz")[0] == 200


@pytest.mark.slow
@pytest.mark.parametrize("program", ["kvstore.node", "kvstore.gateway"])
def test_sighup_does_not_end_a_start(tmp_path: Path, program: str) -> None:
    """The configuration file is a pipe, so that the signal arrives while the node reads it."""
    os.mkfifo(file := tmp_path / "config")
    options = ["--node", "n1"] if program == "kvstore.node" else []
    with subprocess.Popen(
        [sys.executable, "-m", program, "--config", file, *options], cwd=tmp_path
    ) as process:
        with file.open("w"):
            process.send_signal(signal.SIGHUP)
        assert process.wait(WAIT_S) == 2, "the empty file is refused"
