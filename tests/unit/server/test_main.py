"""The command line of a node: mistakes are reported before anything is started."""

import subprocess
import sys
from pathlib import Path

import pytest

from kvstore import __version__
from kvstore.base.config import Config
from kvstore.files import OsFiles
from kvstore.node.boot.identity import DataDirectory
from kvstore.server import main as command
from kvstore.server import process as server
from kvstore.store.engine.interface import MARKER_FILES
from kvstore.wire.boot_messages import MEMBER

CONFIG = """
cluster: demo
replication: 1
shards: 2
nodes:
  - {id: n1, client: "127.0.0.1:1", peer: "127.0.0.1:2"}
"""


@pytest.fixture
def config(tmp_path: Path) -> Path:
    path = tmp_path / "cluster.yaml"
    path.write_text(CONFIG)
    return path


def started(monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, str, str]]:
    """Replaces `server.run`, and records its arguments."""
    calls: list[tuple[str, str, str]] = []

    def run(config: Config, me: str, data: str) -> int:
        calls.append((config.cluster, me, data))
        return 7

    monkeypatch.setattr(server, "run", run)
    return calls


def test_it_runs_the_node_and_passes_its_exit_code_on(config: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    calls = started(monkeypatch)
    assert command.run(["--config", str(config), "--node", "n1", "--data", "/somewhere"]) == 7
    assert command.run(["--config", str(config), "--node", "n1"]) == 7
    assert calls == [("demo", "n1", "/somewhere"), ("demo", "n1", "data/n1")]


def test_main_exits_with_that_code(config: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    started(monkeypatch)
    with pytest.raises(SystemExit) as exit_:
        command.main(["--config", str(config), "--node", "n1"])
    assert exit_.value.code == 7


@pytest.mark.parametrize(
    ("content", "node", "message"),
    [
        (None, "n1", "No such file"),
        (CONFIG, "n9", "n9"),
        (CONFIG.replace("shards: 2", "shards: 3"), "n1", "shards"),
        ("{", "n1", "cluster.yaml"),
    ],
    ids=["missing", "unknown node", "bad value", "no yaml"],
)
def test_a_wrong_configuration_is_a_usage_error(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    content: str | None,
    node: str,
    message: str,
) -> None:
    calls = started(monkeypatch)
    path = tmp_path / "cluster.yaml"
    if content is not None:
        path.write_text(content)
    assert command.run(["--config", str(path), "--node", node]) == command.USAGE
    error = capsys.readouterr().err
    assert error.startswith("kvstored: ")
    assert message in error
    assert calls == []


def test_bytes_that_are_no_text_are_a_usage_error(tmp_path: Path) -> None:
    path = tmp_path / "cluster.yaml"
    path.write_bytes(b"\xff\xfe\x00")
    assert command.run(["--config", str(path), "--node", "n1"]) == command.USAGE


def test_missing_arguments_are_a_usage_error(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as exit_:
        command.run([])
    assert exit_.value.code == command.USAGE
    assert "--config" in capsys.readouterr().err


def test_it_says_its_version(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as exit_:
        command.run(["--version"])
    assert exit_.value.code == 0
    assert __version__ in capsys.readouterr().out


@pytest.mark.slow
def test_it_refuses_to_run_without_assertions(config: Path) -> None:
    arguments = [sys.executable, "-O", "-m", "kvstore.node", "--config", str(config), "--node", "n1"]
    done = subprocess.run(arguments, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == command.USAGE
    assert "without assertions" in done.stderr


FULL_FOR_A_WHILE = """
import logging, os, sys
from kvstore.server import main as command, process

def run(config, me, data):
    log = logging.getLogger("kvstore.node")
    file, full = os.dup(2), os.open("/dev/full", os.O_WRONLY)
    os.dup2(full, 2)
    log.warning("lost")
    log.warning("lost too")
    os.dup2(file, 2)
    log.warning("there is room again")
    return 0

process.run = run
command.main(["--config", sys.argv[1], "--node", "n1"])
"""


@pytest.mark.slow
def test_a_disk_that_was_full_behind_the_log_costs_one_line(config: Path) -> None:
    log = config.with_name("log")
    with log.open("wb") as file:
        subprocess.run([sys.executable, "-c", FULL_FOR_A_WHILE, str(config)], stderr=file, check=True)
    lines = log.read_text().splitlines()
    assert len(lines) == 2, lines
    assert lines[0] == "2 lines are missing here: the log could not be written"
    assert lines[1].endswith("there is room again")


@pytest.mark.parametrize("replication", [2, 3])
def test_a_member_starts_with_any_replication_and_a_new_node_does_not(
    config: Path, monkeypatch, replication
) -> None:
    started(monkeypatch)
    config.write_text(CONFIG.replace("replication: 1", f"replication: {replication}"))
    data = str(config.with_name("n1"))
    arguments = ["--config", str(config), "--node", "n1", "--data", data]
    directory = DataDirectory.open(OsFiles(), data, "demo", "n1")
    assert command.run(arguments) == command.USAGE
    directory.save_with(stage=MEMBER)
    directory.release()
    assert command.run(arguments) == 7


@pytest.mark.parametrize(
    ("options", "variable", "more", "warning"),
    [
        (["--data", "a", "--data", "b"], "", "", "--data is given 2 times: only the last one counts"),
        (
            [],
            "KVSTORE_TLS_CLIENT_KEY",
            "",
            "KVSTORE_TLS_CLIENT_KEY sets nothing: tls cannot be set by variables",
        ),
        ([], "KVSTORE_LOG_LEVEL", "", "KVSTORE_LOG_LEVEL sets nothing: did you mean the option --log-level?"),
        ([], "", "tls: {allow_plain: true}", "allow_plain has no effect"),
    ],
)
def test_what_has_no_effect_is_warned_of(
    config: Path, monkeypatch, caplog, options, variable, more, warning
) -> None:
    started(monkeypatch)
    monkeypatch.setenv(variable or "OTHER", "1")
    config.write_text(CONFIG + more)
    assert command.run(["--config", str(config), "--node", "n1", *options]) == 7
    assert warning in caplog.text


def test_check_starts_and_writes_nothing(
    config: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    calls = started(monkeypatch)
    monkeypatch.chdir(config.parent)
    assert command.run(["--config", str(config), "--check"]) == 0
    assert command.run(["--config", str(config), "--check", "--node", "n1"]) == 0
    assert capsys.readouterr().out.count("is valid") == 2
    assert (calls, list(config.parent.iterdir())) == ([], [config])


def test_check_names_what_would_stop_the_start(config: Path, capsys: pytest.CaptureFixture[str]) -> None:
    data = str(config.parent / "data")
    running = DataDirectory.open(OsFiles(), data, "demo", "n1")
    running.save_with(stage=MEMBER)

    def check(text: str, node: str = "n1") -> tuple[int, str]:
        config.write_text(text)
        code = command.run(["--config", str(config), "--check", "--node", node, "--data", data])
        return code, capsys.readouterr().err

    (tablet := Path(data, "tablets", "0")).mkdir(parents=True)
    (tablet / MARKER_FILES["rocksdb"]).touch()
    assert check(CONFIG)[0] == 0, "the node's lock is not in the way"
    for (code, text), expected in (
        (check(CONFIG + "limitz: {}"), (2, "limitz")),
        (check(CONFIG + "storage: {engine: memory}"), (1, "expected rocksdb")),
        (check(CONFIG, "n2"), (2, "n2")),
        (check(CONFIG.replace("demo", "other")), (1, "belongs to cluster 'demo'")),
        (check(CONFIG + "tls: {client: {certificate: a.crt, key: a.key}}"), (1, "a.crt")),
    ):
        assert (code, expected[1] in text) == (expected[0], True), text
    running.release()


def test_a_data_directory_that_is_not_utf_8_is_refused(config, capsys):
    assert command.run(["--config", str(config), "--node", "n1", "--data", f"{config}\udcfc"]) == 2
    assert "PYTHONUTF8" in capsys.readouterr().err


def test_an_empty_data_option_founds_no_cluster_elsewhere(
    config: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as exit_:
        command.run(["--config", str(config), "--node", "n1", "--data", ""])
    assert exit_.value.code == command.USAGE
    assert "--data: expected a directory" in capsys.readouterr().err
