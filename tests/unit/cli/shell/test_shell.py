"""`kvctl shell`: scripts, suggestions, and the prompt on a terminal."""

import os
import pty
import socket
import sys
from pathlib import Path
from subprocess import Popen

import click
import pytest

from kvstore.cli.global_settings import Settings
from kvstore.cli.main import cli
from kvstore.cli.shell.command import words_of
from kvstore.cli.shell.suggestions import last_word, suggestions
from tests.support.live_cluster import LiveCluster
from tests.support.shares import few_rows
from tests.unit.cli.conftest import Run


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_script_runs_line_by_line(run: Run, cluster: LiveCluster, encoding: str) -> None:
    script = (
        "# users\r\nput 'user 1' \"ännie # 1\"\r\n\r\nkvctl put c#1 a|b  # why\r\nget c#1\r\nexit\r\nput x y"
    )
    done = run("shell", stdin=script.encode(encoding))
    assert (done.exit_code, done.stdout) == (0, "a|b"), done.stderr
    values = {key: item.value.decode() for key, item in cluster.keys.items()}
    assert values == {b"user 1": "ännie # 1", b"c#1": "a|b"}


@pytest.mark.parametrize(
    ("line", "code"),
    few_rows(
        [("get none", 3), ("put k 'v", 2), ("put k > file", 2), ("put k -", 2), ("import", 2), ("shell", 2)],
        3,
    ),
)
def test_a_script_ends_at_its_first_failure(run: Run, cluster: LiveCluster, line: str, code: int) -> None:
    done = run("shell", stdin=f"put a 1\n{line}\nput b 2\n".encode())
    assert (done.exit_code, "line 2 failed" in done.stderr, list(cluster.keys)) == (code, True, [b"a"])


def test_options_of_the_shell_last_and_those_of_a_line_do_not(
    run: Run, cluster: LiveCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KVCTL_ENDPOINTS", "not an address")
    done = run("shell", "--endpoints", cluster.endpoints[0], stdin=b"incr n -o jsonl\nincr n\nhelp incr\n")
    first, second, usage, *_ = done.stdout.splitlines()
    assert (first[0], second, "incr" in usage) == ("{", "2", True)


def test_all_lines_share_one_connection(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    connects, connect = [], socket.socket.connect
    monkeypatch.setattr(socket.socket, "connect", lambda *both: connects.append(connect(*both)))
    assert run("shell", stdin=b"put a 1\nget a\nls\ndel a\ncluster status\nlease ls").exit_code == 0
    assert len(connects) == 1


def test_quotes_keep_words_together() -> None:
    assert words_of(r"""put a\ b '' "c\"d" '>' #x""") == ["put", "a b", "", 'c"d', ">"]
    with pytest.raises(click.UsageError, match="no pipes"):
        words_of("ls | head")
    assert words_of("""put {t}/k '{"a": 1};' [1,2]""") == ["put", "{t}/k", '{"a": 1};', "[1,2]"]


@pytest.mark.parametrize("value", ['{"a":"b"}', '["a", "b"]', '[1,"b"]', "1;"])
def test_a_value_is_not_stored_otherwise_than_it_was_meant(value: str) -> None:
    with pytest.raises(click.UsageError, match="quote"):
        words_of(f"put k {value}")


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("", ([], "", "")),
        ("get ", (["get"], "", "")),
        ("get us", (["get"], "us", "us")),
        ("get 'a b", (["get"], "a b", "'a b")),
        ("get 'a b/'c", (["get"], "a b/c", "'a b/'c")),
    ],
)
def test_the_word_at_the_cursor(text: str, found: tuple[list[str], str, str]) -> None:
    assert last_word(text) == found


def test_commands_options_and_keys_are_suggested(cluster: LiveCluster) -> None:
    cluster.fill({b"big/%03d" % number: b"" for number in range(300)})
    cluster.fill({b"user/1": b"", b"user/2/name": b"", b"top": b"", b"bell\x07": b"", b"bin\xff": b""})

    def after(text: str) -> list[str]:
        words, begun, _ = last_word(text)
        return [word for word, _ in suggestions(cli, Settings(cluster.endpoints[0]), words, begun)]

    assert after("le") == ["lease"]
    assert after("lease gr") == ["grant"]
    assert after("del --pref") == ["--prefix"]
    assert after("get ") == ["big/", "top", "user/"]
    assert after("put --ttl 5s user/") == after("del --prefix user/") == ["user/1", "user/2/"]
    assert after("put user/1 ") == after("put --ttl ") == []
    cluster.stop()
    assert after("get ") == []


@pytest.mark.slow
def test_the_prompt_on_a_terminal(cluster: LiveCluster, tmp_path: Path) -> None:
    cluster.fill({b"my key": b"first-value", b"hidden": b"700000"})
    master, terminal = pty.openpty()
    variables = {"XDG_STATE_HOME": str(tmp_path), "TERM": "xterm", "PROMPT_TOOLKIT_NO_CPR": "1"}
    command = [
        "setsid",
        "--ctty",
        sys.executable,
        "-m",
        "kvstore.cli",
        "shell",
        "--endpoints",
        cluster.endpoints[0],
    ]
    process = Popen(command, stdin=terminal, stdout=terminal, stderr=terminal, env=os.environ | variables)
    os.close(terminal)
    prompt = cluster.endpoints[0].encode() + b">"

    def type_until(keys: bytes, *texts: bytes) -> None:
        os.write(master, keys)
        seen = b""
        for text in texts:
            while text not in seen:
                seen += os.read(master, 4096)
            seen = seen.partition(text)[2]

    try:
        type_until(b"", prompt)
        type_until(b"get m\t", b"y key'")
        type_until(b"\r", b"first-value", prompt)
        type_until(b"put k @/no/such/file\r", b"No such file", prompt)
        type_until(b"watch --prefix my --snapshot\r", b"first-value")
        type_until(b"\x03", prompt)
        type_until(b" incr hidden 41\r", b"700041", prompt)
        type_until(b"\x1b[200~get 'my key'\n incr hidden 1\x1b[201~\r", b"700042", prompt)
        os.write(master, b"\x04")
        assert process.wait() == 0
    finally:
        process.kill()
        os.close(master)
    history = tmp_path / "kvctl" / "history"
    assert ("get 'my key'" in history.read_text(), "hidden" in history.read_text()) == (True, False)
    assert history.stat().st_mode & 0o077 == 0


def test_help_runs_no_command(run: Run, cluster: LiveCluster) -> None:
    assert (run("shell", stdin=b"help put -- key").exit_code, cluster.keys) == (0, {})
