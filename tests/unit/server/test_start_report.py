"""What the programs of the units in `deploy/` tell systemd, and when."""

import os
import re
import socket
import sys
import uuid
from pathlib import Path
from string import Template
from types import SimpleNamespace

import pytest

from kvstore.base.runtime import systemd
from kvstore.cli import output
from kvstore.cli.failures import Failure
from kvstore.node.health import Check
from kvstore.server.start_report import report_start
from tests.programs.running import Program
from tests.support.releases import PROJECT
from tests.unit.server.node_process import WAIT_S, Process

BIN = Path(sys.executable).parent


@pytest.mark.parametrize(
    ("failing", "founders", "started_s"),
    [
        ("member", [], 200),
        ("caught_up", [], 200),
        ("member", ["n2"], 11),
        ("leaders_known", [], 11),
        ("other_cores", [], 121),
    ],
    ids=["opens tablets", "catches up", "lacks a founder", "lacks a majority", "lacks a core"],
)
def test_a_start_lasts_only_while_waiting_helps(monkeypatch, failing, founders, started_s):
    reports, now = [], 0
    monkeypatch.setattr(
        systemd, "report", lambda text, has_started: not reports.append((now, text, has_started))
    )
    node = SimpleNamespace(
        is_ready=failing != "member",
        boot=SimpleNamespace(waiting_for=lambda: founders),
        health=SimpleNamespace(is_leaving=False, readiness=lambda: [Check(failing, now >= 200)]),
        host=SimpleNamespace(runtime=SimpleNamespace(now=lambda: now, call_later=lambda *_: None)),
    )
    for pause in report_start(node).__await__():
        now += 1
        pause.resolve(None)
    assert min(at for at, _, has_started in reports if has_started) == started_s
    assert reports[-1] == (200, "serving", True)


@pytest.fixture
def started(monkeypatch):
    """Waits for the report of a start, and returns its status."""

    def wait():
        while "READY=1" not in (lines := channel.recv(4096).decode().splitlines()):
            pass
        return lines[0].removeprefix("STATUS=")

    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
        channel.bind(f"\0{(name := uuid.uuid4())}")
        channel.settimeout(WAIT_S)
        monkeypatch.setenv("NOTIFY_SOCKET", f"@{name}")
        yield wait


@pytest.fixture
def absent():
    """An address that refuses connections."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{reserved.getsockname()[1]}"


@pytest.mark.slow
def test_a_node_reports_that_it_serves(tmp_path, started):
    with (node := Process(tmp_path)).running():
        while started() != "serving":
            pass
        assert node.ask("PUT", "/v1/kv/a", b"1")[0] < 300


@pytest.mark.slow
def test_a_node_that_waits_to_join_has_started(tmp_path, started, absent):
    with Program([BIN / "kvstored", "--join", absent, "--node", "n2"], cwd=tmp_path):
        assert started().startswith(f"waiting: {absent} does not answer")


@pytest.mark.slow
@pytest.mark.parametrize(("unit", "status"), [("archive", "following"), ("mirror", "mirroring")])
def test_a_change_reader_starts_while_its_cluster_is_down(tmp_path, started, absent, unit, status):
    [line] = re.findall(r"ExecStart=\S+(.*)", (PROJECT / f"deploy/kvstore-{unit}.service").read_text())
    line = Template(line.replace("/var/lib/", "")).substitute(
        KEEP=7, FULL_EVERY="24h", TO=absent, MIRROR_OPTIONS=""
    )
    with Program([BIN / "kvctl", "--endpoints", absent, *line.split()], cwd=tmp_path):
        assert started().startswith(status)


def test_the_messages_of_kvctl_have_priorities_in_the_journal(capfd, monkeypatch):
    monkeypatch.setenv("JOURNAL_STREAM", f"{os.fstat(2).st_dev}:{os.fstat(2).st_ino}")
    output.say("a")
    output.warn("b")
    Failure("c", next_step="d").show()
    assert capfd.readouterr().err == "<6>a\n<4>kvctl: warning: b\n<3>kvctl: c\n<3>next: d\n"
