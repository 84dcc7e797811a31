"""Log lines on a file that cannot always be written."""

import logging
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvstore.base.runtime import log_lines
from kvstore.base.runtime.log_lines import LogLines


@pytest.fixture
def descriptor(tmp_path: Path) -> Iterator[int]:
    opened = os.open(tmp_path / "log", os.O_CREAT | os.O_RDWR)
    yield opened
    os.close(opened)


def record(message: str, *arguments: object) -> logging.LogRecord:
    return logging.LogRecord("kvstore.node", logging.INFO, "", 0, message, arguments, None)


def test_each_record_is_a_line(descriptor: int, tmp_path: Path) -> None:
    lines = LogLines(descriptor)
    lines.handle(record("shard=%d", 3))
    lines.handle(record("bad name \udcff"))
    first, second = (tmp_path / "log").read_text().splitlines()
    assert first.endswith("INFO kvstore.node: shard=3")
    assert second.endswith(r"bad name \udcff")


def test_lines_lost_to_a_full_disk_are_reported_in_one_line(
    descriptor: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lines = LogLines(descriptor)
    full = os.open("/dev/full", os.O_WRONLY)
    monkeypatch.setattr(lines, "_descriptor", full)
    for _ in range(3):
        lines.handle(record("lost"))
    monkeypatch.setattr(lines, "_descriptor", descriptor)
    lines.handle(record("back"))
    lines.handle(record("again"))
    os.close(full)
    logged = (tmp_path / "log").read_text().splitlines()
    assert logged[0] == "3 lines are missing here: the log could not be written"
    assert [line.split()[-1] for line in logged[1:]] == ["back", "again"]


def test_a_line_that_was_cut_off_is_not_joined_to_the_next(
    descriptor: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write, room = os.write, [20, 0]

    def scarce(to: int, content: bytes) -> int:
        if not room:
            return write(to, content)
        size = room.pop(0)
        if not size:
            raise OSError("no space left")
        return write(to, content[:size])

    monkeypatch.setattr(os, "write", scarce)
    lines = LogLines(descriptor)
    for message in ("cut", "next"):
        lines.handle(record(message))
    logged = (tmp_path / "log").read_text().splitlines()
    assert len(logged[0]) == 20
    assert logged[1].startswith("1 lines are missing")
    assert logged[2].endswith("next")


@pytest.mark.parametrize("is_journal", [True, False])
def test_each_line_for_the_journal_begins_with_its_priority(
    descriptor: int, monkeypatch: pytest.MonkeyPatch, is_journal: bool
) -> None:
    found = os.fstat(descriptor)
    monkeypatch.setenv("JOURNAL_STREAM", f"{found.st_dev}:{found.st_ino if is_journal else 0}")
    for level in ("ERROR", "INFO"):
        LogLines(descriptor).emit(logging.makeLogRecord({"msg": "two\nlines", "levelname": level}))
    marks = [line[:3] for line in os.pread(descriptor, 1000, 0).decode().splitlines() if line[0] == "<"]
    assert marks == (["<3>", "<3>", "<6>", "<6>"] if is_journal else [])


@pytest.mark.parametrize("is_blocking", [True, False])
def test_a_stalled_reader_costs_only_the_lines_without_room(monkeypatch, is_blocking):
    monkeypatch.setattr(log_lines, "WAITING_BYTES_MAX", 2_000_000)
    monkeypatch.setattr(log_lines, "LAST_LINES_S", 60)
    reading, writing = os.pipe()
    os.set_blocking(writing, is_blocking)
    lines = LogLines(writing)
    for message in ("x" * 1_999_000, "kept" * 300, "lost", "lost"):
        lines.handle(record(message))
    assert (lines.lost_count, os.get_blocking(writing)) == (2, is_blocking)
    with open(reading, "rb") as pipe:
        assert [pipe.readline()[-5:] for _ in range(2)] == [b"xxxx\n", b"kept\n"]
        lines.handle(record("back"))
        lines.flush()
        os.close(writing)
        note, last = pipe.readlines()
    assert (note[:19], last[-5:]) == (b"2 lines are missing", b"back\n")


def program(body, last_lines_s=60):
    start = f"""
import logging, os, signal, sys
from kvstore.base.runtime import log_lines
log_lines.FORMAT, log_lines.LAST_LINES_S = "%(message)s", {last_lines_s}
log_lines.log_to_stderr("INFO")
"""
    return [sys.executable, "-W", "ignore", "-c", start + body]


@pytest.mark.slow
@pytest.mark.parametrize(
    "end", ["sys.exit('last')", "raise OSError('last')", "logging.error('last'); log_lines.exit_now(1)"]
)
def test_a_process_writes_its_last_lines_in_order_and_ends_without_a_reader_too(end):
    body = f"for number in range(2000): logging.info('%1000d', number)\n{end}"
    words = subprocess.run(program(body), capture_output=True, text=True, timeout=120).stderr.split()
    assert (words[:2000], words[-1]) == (list(map(str, range(2000))), "last")
    with subprocess.Popen(program(body, 0.01), stderr=subprocess.PIPE) as unread:
        assert unread.wait(120) == 1


@pytest.mark.slow
def test_a_supervisor_keeps_its_signals_and_its_child_repeats_no_line():
    body = """
logging.info("before")
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
if not os.fork():
    logging.info("child")
    os.kill(os.getppid(), signal.SIGTERM)
    log_lines.exit_now(0)
os.wait()
logging.info(signal.sigwait({signal.SIGTERM}).name)
"""
    done = subprocess.run(program(body), capture_output=True, text=True, timeout=120)
    assert (done.returncode, sorted(done.stderr.split())) == (0, ["SIGTERM", "before", "child"])


@pytest.mark.slow
def test_a_killed_process_has_written_its_lines():
    body = "log_lines.WRITE_S = 60; logging.info('audit'); os.kill(os.getpid(), signal.SIGKILL)"
    assert subprocess.run(program(body), capture_output=True, timeout=120).stderr == b"audit\n"
