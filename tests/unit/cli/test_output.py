import json
import os
import subprocess
import sys
from pathlib import Path
from subprocess import PIPE

import pytest

from kvstore.cli import output
from tests.support.live_cluster import LiveCluster
from tests.support.shares import few
from tests.unit.cli.conftest import Run


def test_bytes_that_are_no_text_are_base64_under_their_own_name() -> None:
    assert output.named_bytes("key", b"a") == {"key": "a"}
    assert output.named_bytes("key", b"\xff") == {"key_b64": "/w=="}


@pytest.mark.parametrize(
    ("value", "cell"),
    [(b"plain", "plain"), (b"tab\there", r"tab\there"), (b"\x1b[31m", r"\x1b[31m"), (b"\xff", r"\xff"),
     ("grün".encode(), "grün"), (b"", "")],
)  # fmt: skip
def test_cells_never_carry_control_characters(value: bytes, cell: str) -> None:
    assert output.printable(value) == cell


def test_long_cells_are_cut() -> None:
    assert output.printable(b"x" * 100, 10) == "xxxxxxxxx…"
    assert output.printable(b"x" * 10, 10) == "x" * 10


def test_cells_of_all_kinds_of_values_are_readable() -> None:
    assert [output.cell(each) for each in (None, True, [], [1, 2], {"a": 1}, 3.5)] == [
        "-",
        "yes",
        "-",
        "1, 2",
        "a=1",
        "3.5",
    ]


def test_columns_are_aligned_and_lines_have_no_blanks_at_the_end(capsys: pytest.CaptureFixture[str]) -> None:
    output.table(["key", "value"], iter([["a", ""], ["long key", "v"]]))
    assert capsys.readouterr().out == "KEY       VALUE\na\nlong key  v\n"


def test_columns_that_no_row_has_are_left_out(capsys: pytest.CaptureFixture[str]) -> None:
    output.show_rows("table", "things", [{"id": 1, "b": None}], ("id", "a", "b"))
    assert capsys.readouterr().out == "ID  B\n1   -\n"


def test_rows_are_one_document_or_one_line_each(capsys: pytest.CaptureFixture[str]) -> None:
    output.show_rows("json", "things", [{"id": 1}, {"id": 2}], ("id",))
    assert json.loads(capsys.readouterr().out) == {"things": [{"id": 1}, {"id": 2}]}
    output.show_rows("jsonl", "things", [{"id": 1}, {"id": 2}], ("id",))
    assert capsys.readouterr().out == '{"id": 1}\n{"id": 2}\n'


NASTY = "a\x1b]0;title\x07\x9b2J\rb\u202e"


@pytest.fixture
def nasty(cluster: LiveCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(output, "is_terminal", lambda: True)
    cluster.fill({b"k": NASTY.encode()})
    cluster.ask("POST", "/v1/elections/boss", {"value": NASTY, "ttl": "60s"})


@pytest.mark.usefixtures("nasty")
@pytest.mark.parametrize(
    "words",
    few([
        *((*words, *form) for words in (("get", "k"), ("txn", "--then", "get k"), ("elect", "boss"))
          for form in ((), ("-o", "table"), ("-o", "json"))),
        ("put", "k", "v", "--prev"),
        ("explain", NASTY),
        ("get", NASTY),
        ("put", "k", f"@{NASTY}"),
    ], 5),
    ids=ascii,
)  # fmt: skip
def test_users_text_does_not_control_a_terminal(run: Run, words: tuple[str, ...]) -> None:
    done = run(*words)
    shown = done.stdout + done.stderr
    assert "title" in shown
    assert shown.replace("\n", "").isprintable()


@pytest.mark.usefixtures("nasty")
def test_a_value_is_exact_in_json_in_a_pipe_and_with_raw(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    assert json.loads(run("get", "k", "-o", "json").stdout)["value"] == NASTY
    assert run("get", "k", "-o", "raw").stdout_bytes == NASTY.encode() + b"\n"
    monkeypatch.setattr(output, "is_terminal", lambda: False)
    assert run("get", "k").stdout_bytes == NASTY.encode()


def test_text_keeps_its_lines_and_a_cell_has_one() -> None:
    assert output.escaped("a\tb\r\nü\u00a0\n") == "a\tb\r\nü\u00a0\n"
    assert output.cell({"a\n": ["b\n"]}) == r"a\n=b\n"


@pytest.mark.slow
@pytest.mark.parametrize("command", ["get large", "export", "ls -o jsonl", "backup create -"])
def test_output_that_does_not_fit_is_a_failure_also_without_buffers(
    run: Run, cluster: LiveCluster, tmp_path: Path, command: str
) -> None:
    """The limit on the file's size makes a write short, as a full disk does. It would cut cached bytecode
    too, hence -B."""
    assert run("put", "large", "-", stdin=os.urandom(100_000)).exit_code == 0
    variables = os.environ | {"PYTHONUNBUFFERED": "1", "KVCTL_ENDPOINTS": cluster.endpoints[0]}
    with open(tmp_path / "out", "wb") as file:
        script = f'ulimit -f 64; exec "$0" -B -m kvstore.cli {command}'
        done = subprocess.run(["sh", "-c", script, sys.executable], env=variables, stdout=file, stderr=PIPE)
    assert (done.returncode, b"File too large" in done.stderr) == (1, True), done.stderr
