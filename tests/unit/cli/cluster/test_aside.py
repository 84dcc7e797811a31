"""`kvctl aside`, on a data directory with a real tablet."""

import json
import os
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner

from kvstore.cli.keys import item_lines
from kvstore.cli.main import cli
from kvstore.files import OsFiles
from kvstore.raft.messages import NORMAL, Configuration, Entry
from kvstore.store import commands
from kvstore.store.engine.rocks import RocksEngines
from kvstore.store.machine import Machine


@pytest.fixture
def data(tmp_path: Path) -> Path:
    (tmp_path / "identity").touch()
    (tmp_path / "aside" / "1-2").mkdir(parents=True)
    with closing(Machine(RocksEngines(OsFiles()).open(str(tmp_path / "aside" / "0-1")))) as tablet:
        tablet.bootstrap(Configuration())
        puts = [commands.put(key, b"\xff") for key in (b"_redis/{db0}/k", b"a/1", b"b/1")]
        puts.append(commands.put(b"a/2", b"two", ttl_ms=5000))
        tablet.apply([Entry(1, 1, NORMAL, commands.payload(7, [commands.encode(None, puts)]))])
        tablet.flush()()
    return tmp_path


def aside(*arguments: object, exit_code: int = 0) -> list[dict]:
    result = CliRunner().invoke(cli, ["-o", "jsonl", "aside", *map(str, arguments)])
    assert result.exit_code == exit_code, result.output
    # Before click 8.2, the message of a failure is in stdout too.
    return [] if exit_code else [json.loads(line) for line in result.stdout.splitlines()]


def test_a_copy_that_cannot_be_read_is_listed_too(data: Path) -> None:
    rows = [(row["name"], row["keys"], bool(row["problem"])) for row in aside("ls", data)]
    assert rows == [("0-1", 4, False), ("1-2", None, True)]
    aside("export", data, "1-2", exit_code=1)


def test_the_export_can_be_imported(data: Path) -> None:
    lines = aside("export", data, "0-1", "a/")
    assert lines == [{"key": "a/1", "value_b64": "/w=="}, {"key": "a/2", "value": "two", "ttl_ms": 5000}]
    assert [item_lines.of_kvctl(each).put.key for each in lines] == [b"a/1", b"a/2"]
    assert [each["key"] for each in aside("export", data, "0-1")] == ["a/1", "a/2", "b/1"]


def test_only_what_is_named_and_confirmed_is_dropped(data: Path) -> None:
    aside("drop", data, "0-1")
    aside("drop", data, "0-1", "..", "--yes", exit_code=3)
    assert len(aside("ls", data)) == 2
    aside("drop", data, "0-1", "--yes")
    assert [row["name"] for row in aside("ls", data)] == ["1-2"]


def test_another_directory_is_refused(data: Path) -> None:
    aside("ls", data / "aside", exit_code=1)


@pytest.mark.slow
def test_an_export_to_a_full_disk_fails_in_one_line(data: Path) -> None:
    command = [sys.executable, "-m", "kvstore.cli", "aside", "export", str(data), "0-1"]
    buffered = os.environ | {"PYTHONUNBUFFERED": ""}
    with Path("/dev/full").open("wb") as full:
        done = subprocess.run(command, env=buffered, stdout=full, stderr=subprocess.PIPE, check=False)
    assert (done.returncode, done.stderr) == (1, b"kvctl: stdout: No space left on device\n")
