"""A backup through stdout and stdin."""

import io
import json
import subprocess
import sys
from pathlib import Path

import pytest

from kvstore.backup.full.sources import StreamSource, no_progress
from kvstore.backup_format import blocks
from kvstore.errors import Corrupt
from tests.support.live_cluster import LiveCluster
from tests.unit.cli.conftest import Run


@pytest.fixture
def stream(run: Run, filled: LiveCluster) -> bytes:
    made = run("backup", "create", "-")
    assert made.exit_code == 0, made.stderr
    return made.stdout_bytes


def contents(cluster: LiveCluster) -> dict[bytes, tuple[bytes, str | None]]:
    return {key: (item.value, item.content_type) for key, item in cluster.keys.items()}


@pytest.mark.slow
def test_a_stream_is_restored_once(run: Run, filled: LiveCluster, stream: bytes, new: LiveCluster) -> None:
    assert run("backup", "verify", "-", stdin=stream).exit_code == 0
    assert json.loads(run("backup", "inspect", "-", "-o", "json", stdin=stream).stdout)["keys"] == 41
    restore = ("backup", "restore", "-", "--endpoints", new.endpoints[0], "-o", "json")
    assert json.loads(run(*restore, stdin=stream).stdout)["keys"] == 41
    assert contents(new) == contents(filled)
    again = run(*restore, stdin=stream)
    assert (again.exit_code, "nothing was changed" in again.stderr) == (0, True)
    new.fill({b"later": b"v"})
    assert run(*restore, stdin=stream).exit_code == 2


@pytest.mark.slow
def test_a_stream_in_a_file_is_verified_before_anything_is_restored(
    run: Run, stream: bytes, new: LiveCluster, tmp_path: Path
) -> None:
    file = tmp_path / "monday"
    file.write_bytes(stream[:-1])
    assert run("backup", "restore", str(file), "--endpoints", new.endpoints[0]).exit_code == 7
    assert new.requests("POST", "/v1/restore") == []
    file.write_bytes(stream)
    assert run("backup", "restore", str(file), "--endpoints", new.endpoints[0]).exit_code == 0
    assert len(new.keys) == 41


def test_a_pipe_that_ends_early_leaves_the_store_closed_until_it_is_sent_whole(
    run: Run, stream: bytes, new: LiveCluster
) -> None:
    there = ("--endpoints", new.endpoints[0])
    cut_off = run("backup", "restore", "-", *there, stdin=stream[:-20])
    assert (cut_off.exit_code, "--abort" in cut_off.stderr) == (7, True)
    assert run("get", "k01", *there, "--timeout", "100ms").exit_code == 6
    assert run("backup", "restore", "-", *there, stdin=stream).exit_code == 0
    assert run("get", "k01", *there).stdout == "v"


def is_intact(content: bytes) -> bool:
    try:
        return not StreamSource(io.BytesIO(content)).damage(no_progress)
    except Corrupt:
        return False


@pytest.mark.slow
def test_every_cut_and_every_changed_byte_is_noticed(stream: bytes) -> None:
    assert is_intact(stream)
    assert not is_intact(stream + stream)
    for at in range(len(stream)):
        assert not is_intact(stream[:at]), at
        assert not is_intact(stream[:at] + bytes([stream[at] ^ 1]) + stream[at + 1 :]), at


def test_a_whole_block_that_is_lost_is_noticed(stream: bytes) -> None:
    leases = blocks.pack([[b"w7", 90_000]])
    assert leases in stream
    assert not is_intact(stream.replace(leases, b""))


@pytest.mark.parametrize(("content", "text"), [(b"", "is empty"), (b"\x1f\x8b" * 20, "compressed")])
def test_input_that_is_not_a_backup_stream_is_reported(run: Run, content: bytes, text: str) -> None:
    found = run("backup", "verify", "-", stdin=content)
    assert (found.exit_code, text in found.stderr) == (7, True)


@pytest.mark.slow
def test_a_reader_that_goes_away_is_a_failure(filled: LiveCluster) -> None:
    command = [
        sys.executable,
        "-m",
        "kvstore.cli",
        "backup",
        "create",
        "-",
        "--endpoints",
        filled.endpoints[0],
    ]
    filled.fill({b"large": bytes(1 << 20)})
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        process.stdout.close()
        assert b"incomplete" in process.stderr.read()
    assert process.returncode == 1
