"""kvctl demo starts its nodes, waits for them, and stops them however it exits. The nodes are fakes."""

import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import Result

from kvstore.cli.demo import command as demo
from kvstore.cli.demo import gateway
from kvstore.server import background
from tests.support.kvctl import run_kvctl
from tests.support.processes import Work, is_alive, until
from tests.support.shares import few

ROOT = Path(__file__).parents[4]
FAKE_NODE = (sys.executable, str(ROOT / "tests" / "support" / "fake_node.py"))


@pytest.fixture
def scratch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The parent of the demo's directories, which must be empty after the test."""
    monkeypatch.setattr(demo, "NODE_COMMAND", FAKE_NODE)
    monkeypatch.setattr(demo, "STOP_S", 0.3)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    yield tmp_path
    assert_gone(tmp_path)


def run(*arguments: str) -> Result:
    return run_kvctl("demo", *arguments)


def running(scratch: Path) -> list[int]:
    """Processes that were started for a demo in the directory."""
    found = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                command = (entry / "cmdline").read_bytes()
            except OSError:
                continue
            if str(scratch).encode() in command and b"\0--node\0" in command:
                found.append(int(entry.name))
    return found


def assert_gone(scratch: Path) -> None:
    """Polls, because the kernel signals the children a moment after their parent has died."""
    until(lambda: not running(scratch))


@pytest.mark.slow
def test_the_commands_exit_code_is_ours(scratch: Path) -> None:
    assert run("--exec", "true").exit_code == 0
    assert run("--exec", "exit 7").exit_code == 7
    assert run("--exec", "kill -9 $$").exit_code == 137
    assert list(scratch.iterdir()) == []


@pytest.mark.slow
def test_the_command_sees_the_endpoints_and_kvctl(scratch: Path) -> None:
    output = scratch.parent / "seen"
    command = f'echo "$KVCTL_ENDPOINTS" > {output}; {sys.executable} -c "import kvstore" && exit 0'
    assert run("--nodes", "5", "--exec", command).exit_code == 0
    endpoints = output.read_text().strip().split(",")
    assert len(set(endpoints)) == 5
    assert all(endpoint.startswith("127.0.0.1:") for endpoint in endpoints)


@pytest.mark.slow
@pytest.mark.parametrize("is_installed", [True, False])
def test_the_command_gets_a_pythonpath_only_if_kvstore_is_not_installed(scratch, monkeypatch, is_installed):
    others = [each for each in sys.path if Path(each).resolve() != ROOT]
    monkeypatch.setattr(sys, "path", [str(ROOT), *others, *[str(ROOT)] * is_installed])
    monkeypatch.setenv("PYTHONPATH", "mine")
    output = scratch.parent / "path"
    assert run("--nodes", "1", "--exec", f'echo "$PYTHONPATH" > {output}').exit_code == 0
    assert output.read_text().strip() == ("mine" if is_installed else f"{ROOT}:mine")


@pytest.mark.slow
@pytest.mark.parametrize("has_extra", [True, False])
def test_etcd_ports_are_opened_if_their_packages_are_there(
    scratch: Path, monkeypatch: pytest.MonkeyPatch, has_extra: bool
) -> None:
    monkeypatch.setattr(demo, "has_etcd_extra", lambda: has_extra)
    output = scratch.parent / "etcd-endpoints"
    assert run("--nodes", "2", "--exec", f'echo "$ETCDCTL_ENDPOINTS" > {output}').exit_code == 0
    assert output.read_text().count("http://127.0.0.1:") == 2 * has_extra


@pytest.mark.slow
def test_a_command_gets_the_url_of_the_redis_port(scratch: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("REDIS_URL", "redis://production")
    output = scratch.parent / "redis-url"
    assert run("--nodes", "2", "--exec", f'echo "$REDIS_URL" > {output}').exit_code == 0
    assert output.read_text().startswith("redis://127.0.0.1:")


@pytest.mark.slow
def test_with_a_command_stdout_is_the_commands_alone(scratch: Path) -> None:
    done = run("--exec", "true")
    assert done.stdout == ""


@pytest.mark.parametrize("taken_by", few([None, "a demo that starts", "a server"], 1))
def test_the_usual_ports_are_taken_if_all_are_free(
    scratch: Path, monkeypatch: pytest.MonkeyPatch, taken_by: str | None
) -> None:
    client, peer = background.free_ports(2)
    monkeypatch.setattr(demo, "CLIENT_PORT", client)
    monkeypatch.setattr(demo, "PEER_PORT", peer)
    seen = scratch.parent / "seen"
    with socket.socket(type=socket.SOCK_DGRAM) as claim, socket.socket() as server:
        if taken_by == "a demo that starts":
            claim.bind(("127.0.0.1", client))
        elif taken_by == "a server":
            server.bind(("127.0.0.1", peer))
            server.listen()
        assert run("--nodes", "1", "--exec", f'echo "$KVCTL_ENDPOINTS" > {seen}').exit_code == 0
    assert (seen.read_text() == f"127.0.0.1:{client}\n") == (taken_by is None)


def test_a_place_without_room_is_named(scratch: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(scratch / "absent"))
    refused = run("--exec", "true")
    assert refused.exit_code == 1
    assert refused.stderr.startswith(f"kvctl: {scratch}/absent/")
    assert refused.stderr.splitlines()[0].endswith("No such file or directory")
    assert "next: set TMPDIR" in refused.stderr


@pytest.mark.slow
def test_a_node_that_ends_at_once_is_named_with_its_log(
    scratch: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FAKE_NODE", "crash")
    failed = run("--exec", "true")
    assert failed.exit_code == 1
    assert "ended with exit code 1" in failed.stderr
    assert "the disk is upside down" in failed.stderr


def test_nodes_that_never_become_ready_are_given_up(scratch: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FAKE_NODE", "never")
    failed = run("--nodes", "1", "--wait", "500ms", "--exec", "true")
    assert failed.exit_code == 6
    assert "not ready after 0.5 s: n1" in failed.stderr


@pytest.mark.slow
def test_a_node_that_ignores_sigterm_is_killed(scratch: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FAKE_NODE", "stubborn")
    assert run("--nodes", "1", "--exec", "true").exit_code == 0


@pytest.mark.slow
def test_data_is_kept_on_demand(scratch: Path) -> None:
    done = run("--nodes", "1", "--keep", "--exec", "true")
    [directory] = scratch.iterdir()
    assert f"kept {directory}" in done.stderr
    assert {"cluster.yaml", "n1", "n1.log"} <= {path.name for path in directory.iterdir()}


def test_a_shard_count_that_is_no_power_of_two_is_wrong_usage(scratch: Path) -> None:
    assert run("--shards", "12").exit_code == 2


def start(scratch: Path, *arguments: str) -> subprocess.Popen[str]:
    """Run a demo in a separate process."""
    code = (
        "import sys, tempfile; from kvstore.cli.demo import command as demo;"
        "from kvstore.cli.main import main;"
        f"tempfile.tempdir = {str(scratch)!r}; demo.NODE_COMMAND = {FAKE_NODE!r};"
        f"sys.argv = ['kvctl', 'demo', *{arguments!r}]; main()"
    )
    return subprocess.Popen(
        [sys.executable, "-c", code], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, cwd=ROOT
    )


@pytest.fixture
def interactive(scratch: Path) -> Iterator[subprocess.Popen[str]]:
    process = start(scratch, "-o", "jsonl")
    yield process
    if process.poll() is None:
        process.kill()
    process.communicate()


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_signals_end_it_in_an_orderly_way(
    interactive: subprocess.Popen[str], scratch: Path, number: signal.Signals
) -> None:
    assert interactive.stdout is not None
    shown = json.loads(interactive.stdout.readline())
    assert len(shown["endpoints"]) == 3
    assert sorted(node["pid"] for node in shown["nodes"]) == sorted(running(scratch))
    interactive.send_signal(number)
    assert interactive.wait(60) == 0
    assert list(scratch.iterdir()) == []


@pytest.mark.slow
@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143)])
def test_a_command_that_is_interrupted_is_ended_too(scratch: Path, number: signal.Signals, code: int) -> None:
    process = start(scratch, "--exec", "echo $$ && exec sleep 60")
    assert process.stdout is not None
    command = int(process.stdout.readline())
    process.send_signal(number)
    assert process.wait(60) == code
    process.communicate()
    with pytest.raises(ProcessLookupError):
        os.kill(command, 0)
    assert list(scratch.iterdir()) == []


@pytest.mark.slow
def test_what_the_command_has_started_is_ended_too(scratch: Path, work: Work) -> None:
    process = start(scratch, "--exec", f"{work.script}; echo more")
    worker = work.process()
    process.terminate()
    process.communicate()
    assert (process.returncode, is_alive(worker)) == (143, False)


@pytest.mark.slow
def test_a_node_that_is_killed_is_reported_and_the_rest_goes_on(interactive: subprocess.Popen[str]) -> None:
    assert interactive.stdout is not None
    assert interactive.stderr is not None
    victim = json.loads(interactive.stdout.readline())["nodes"][1]
    os.kill(victim["pid"], signal.SIGKILL)
    assert "node n2 ended with signal SIGKILL" in interactive.stderr.readline()
    assert interactive.poll() is None


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells children of their parent's death")
def test_nodes_end_even_if_kvctl_is_killed(interactive: subprocess.Popen[str], scratch: Path) -> None:
    assert interactive.stdout is not None
    interactive.stdout.readline()
    interactive.kill()
    interactive.wait()
    assert_gone(scratch)


def test_two_gateways_that_start_at_once_take_different_ports(tmp_path, monkeypatch):
    monkeypatch.setattr(gateway, "PORTS", background.free_ports(2))
    monkeypatch.setattr(gateway, "command_for", lambda _: ["sleep", "60"])
    first, second = (gateway.DemoGateway(tmp_path, "", None) for _ in range(2))
    first.stop()
    second.stop()
    assert first.url != second.url
