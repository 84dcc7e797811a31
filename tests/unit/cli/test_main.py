"""Global options, contexts, help, errors, start-up."""

import os
import subprocess
import sys
import time
from pathlib import Path

import click
import pytest

from kvstore import __version__
from kvstore.cli import exit_codes, habits
from kvstore.cli.main import cli
from kvstore.errors import BY_CODE
from tests.support.kvctl import run_kvctl
from tests.support.live_cluster import LiveCluster
from tests.unit.cli.conftest import Run, cluster_of

ROOT = Path(__file__).parents[3]


def all_commands() -> list[tuple[str, ...]]:
    found: list[tuple[str, ...]] = []

    def walk(command: click.Command, path: tuple[str, ...]) -> None:
        found.append(path)
        if isinstance(command, click.Group):
            context = click.Context(command)
            for name in command.list_commands(context):
                child = command.get_command(context, name)
                assert child is not None
                walk(child, (*path, name))

    walk(cli, ())
    return found


def test_global_options_are_taken_on_either_side_of_the_command(run: Run) -> None:
    run("put", "a", "1")
    assert run("-o", "json", "get", "a").stdout == run("get", "-o", "json", "a").stdout
    assert run("-o", "json", "get", "a", "-o", "raw").stdout == "1"


def test_flags_win_over_the_environment(
    run: Run, cluster: LiveCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    good = ",".join(cluster.endpoints)
    monkeypatch.setenv("KVCTL_ENDPOINTS", "127.0.0.1:1")
    assert run("--endpoints", good, "put", "a", "1").exit_code == 0
    assert run("get", "a", "--endpoints", good).exit_code == 0
    monkeypatch.setenv("KVCTL_OUTPUT", "json")
    assert run("get", "a", "--endpoints", good).stdout.startswith("{")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_context_fills_in_what_is_not_given(
    run: Run, cluster: LiveCluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, encoding: str
) -> None:
    monkeypatch.delenv("KVCTL_ENDPOINTS")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    (tmp_path / "kvctl").mkdir()
    file = tmp_path / "kvctl" / "contexts.toml"
    text = f'[lab]\nendpoints = ["{cluster.endpoints[0]}"]\ntimeout = "2s"\n[odd]\nend = 1\n'
    file.write_text(text, encoding=encoding)
    assert run("--context", "lab", "put", "a", "1").exit_code == 0
    monkeypatch.setenv("KVCTL_CONTEXT", "lab")
    assert run("get", "a").stdout == "1"
    unknown = run("get", "a", "--context", "prod")
    assert unknown.exit_code == 2
    assert "known: lab, odd" in unknown.stderr
    assert "unknown settings: end" in run("get", "a", "--context", "odd").stderr


@cluster_of(3)
def test_an_endpoint_that_refuses_is_named_with_one_next_step(run: Run, cluster: LiveCluster) -> None:
    cluster.stop()
    begun = time.monotonic()
    refused = run("--timeout", "60s", "get", "a")
    assert refused.exit_code == 6
    assert time.monotonic() - begun < 30.0, "nothing listens: waiting for the deadline helps nobody"
    for endpoint in cluster.endpoints:
        assert f"{endpoint}  not sent: refused" in refused.stderr
    assert refused.stderr.count("next:") == 1


@pytest.mark.parametrize(
    "arguments",
    [("--endpoints", "nowhere", "get", "a"), ("--timeout", "soon", "get", "a"), ("-o", "xml", "get", "a"),
     ("get", "a", "--frobnicate"), ("frobnicate",)],
)  # fmt: skip
def test_wrong_usage_exits_2_and_sends_nothing(
    run: Run, cluster: LiveCluster, arguments: tuple[str, ...]
) -> None:
    refused = run(*arguments)
    assert refused.exit_code == 2
    assert refused.stdout == ""
    assert not cluster.seen


@pytest.mark.parametrize(
    ("variable", "value"),
    [("ENDPOINTS", "nowhere"), ("ENDPOINTS", ","), ("TIMEOUT", "soon"), ("OUTPUT", "xml")],
)
def test_a_wrong_variable_is_named(
    run: Run, monkeypatch: pytest.MonkeyPatch, variable: str, value: str
) -> None:
    monkeypatch.setenv(f"KVCTL_{variable}", value)
    refused = run("get", "a")
    assert refused.exit_code == 2
    assert f"KVCTL_{variable}: " in refused.stderr
    assert "expected" in refused.stderr or "is not one of" in refused.stderr


@pytest.mark.parametrize("words", [(), ("get",), ("lease",), ("lease", "grant")])
def test_help_prints_the_same_as_the_option(words: tuple[str, ...]) -> None:
    assert run_kvctl("help", *words).stdout == run_kvctl(*words, "--help").stdout != ""


def test_version_prints_the_same_as_the_option() -> None:
    assert run_kvctl("version").stdout == run_kvctl("--version").stdout != ""


def test_a_lock_named_ls_is_acquired_with_a_hint(run: Run, cluster: LiveCluster) -> None:
    cluster.ask("POST", "/v1/locks/ls", {"ttl": "1h"})
    done = run("lock", "ls", "--wait", "0")
    assert (done.exit_code, "kvctl ls _locks/" in done.stderr) == (4, True)
    assert run("ls", "_locks/", "-o", "raw").stdout == "_locks/ls\n"


def test_a_misspelt_command_is_guessed(run: Run) -> None:
    assert "Did you mean 'explain'?" in run("expalin").stderr


@pytest.mark.parametrize("path", all_commands(), ids=" ".join)
def test_every_command_has_help_with_an_example(path: tuple[str, ...]) -> None:
    shown = run_kvctl(*path, "--help")
    assert shown.exit_code == 0
    is_group = isinstance(_command(path), click.Group)
    assert "Example" in shown.stdout or (is_group and path)


def _command(path: tuple[str, ...]) -> click.Command:
    command: click.Command = cli
    for name in path:
        assert isinstance(command, click.Group)
        found = command.get_command(click.Context(command), name)
        assert found is not None
        command = found
    return command


def test_the_table_of_commands_says_what_the_commands_say() -> None:
    context = click.Context(cli)
    for name, (_, line) in cli.table.items():
        command = cli.get_command(context, name)
        assert command is not None
        assert command.name == name
        assert command.get_short_help_str(200) == line


def test_the_version_is_printed(run: Run) -> None:
    assert run("--version").stdout == f"kvctl {__version__}\n"


@pytest.mark.parametrize(
    ("code", "exit_code"),
    [("key-not-found", 3), ("precondition-failed", 4), ("locked", 4), ("denied", 5), ("unauthenticated", 5),
     ("no-leader", 6), ("outcome-unknown", 6), ("timeout", 6), ("overloaded", 6), ("not-ready", 6),
     ("invalid-argument", 2), ("too-large", 1), ("disk-full", 1), ("not-a-number", 1)],
)  # fmt: skip
def test_errors_have_the_exit_codes_of_the_contract(code: str, exit_code: int) -> None:
    assert exit_codes.of_error(BY_CODE[code]()) == exit_code


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completion_scripts_name_the_program(run: Run, shell: str) -> None:
    shown = run("completion", shell)
    assert shown.exit_code == 0
    assert "_KVCTL_COMPLETE" in shown.stdout


@pytest.mark.slow
def test_completion_offers_commands() -> None:
    environment = {
        **os.environ,
        "_KVCTL_COMPLETE": "bash_complete",
        "COMP_WORDS": "kvctl cl",
        "COMP_CWORD": "1",
    }
    done = subprocess.run(
        [sys.executable, "-c", "from kvstore.cli.main import main; main()"],
        env=environment, capture_output=True, text=True, cwd=ROOT, check=False,
    )  # fmt: skip
    assert "cluster" in done.stdout


@pytest.mark.slow
@pytest.mark.parametrize(("command", "found"), [("put a 1", 0), ("get a", 3)])
def test_one_shot_commands_load_little_and_nothing_heavy(
    cluster: LiveCluster, command: str, found: int
) -> None:
    """Commands must start in under 150 ms; importing aiohttp alone takes longer. The test counts modules,
    because a timing would depend on the machine: about 92 for Python and click, and 41 of ours."""
    code = (
        "import sys; already = set(sys.modules); from kvstore.cli.main import cli\n"
        f"try: cli({command.split()}, prog_name='kvctl')\n"
        f"except SystemExit as end: assert end.code == {found}, end.code\n"
        "added = set(sys.modules) - already\n"
        "ours = [name for name in added if name.startswith('kvstore')]\n"
        "assert len(ours) <= 41, sorted(ours)\n"
        "assert len(added) <= 135, (len(added), sorted(added))\n"
        "heavy = ('aiohttp', 'asyncio', 'msgspec', 'rich', 'yaml', 'mmh3', 'rocksdict', "
        "'kvstore.base.config')\n"
        "print([name for name in heavy if name in sys.modules])"
    )
    environment = {**os.environ, "KVCTL_ENDPOINTS": cluster.endpoints[0], "JOURNAL_STREAM": ""}
    done = subprocess.run(
        [sys.executable, "-c", code], env=environment, capture_output=True, text=True, cwd=ROOT, check=False
    )
    assert done.stdout.strip() == "[]", done.stderr


@pytest.mark.slow
def test_output_that_nobody_reads_on_is_no_error(cluster: LiveCluster) -> None:
    cluster.fill({b"key%05d" % number: b"v" * 100 for number in range(3000)})
    environment = {**os.environ, "KVCTL_ENDPOINTS": cluster.endpoints[0]}
    command = f"{sys.executable} -m kvstore.cli ls -o jsonl | head -n 1; exit ${{PIPESTATUS[0]}}"
    done = subprocess.run(
        ["bash", "-c", command], env=environment, capture_output=True, text=True, cwd=ROOT, check=False
    )
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "code", "message"),
    [
        ("get a > /dev/full", 1, "kvctl: stdout: No space left on device\n"),
        ("get a >&-", 1, "kvctl: stdout: Bad file descriptor\n"),
        ("put a - <&-", 2, "stdin: Bad file descriptor\n"),
        ("get none 2> /dev/full", 3, ""),
        ("get none 2>&-", 3, ""),
    ],
)
def test_streams_that_fail_are_named_in_one_line(
    cluster: LiveCluster, command: str, code: int, message: str
) -> None:
    cluster.fill({b"a": b"v" * 100})
    environment = {**os.environ, "KVCTL_ENDPOINTS": cluster.endpoints[0]}
    done = subprocess.run(
        ["bash", "-c", f"{sys.executable} -m kvstore.cli {command}"],
        env=environment, capture_output=True, text=True, cwd=ROOT, check=False,
    )  # fmt: skip
    assert done.returncode == code
    assert done.stderr.endswith(message)
    assert "Traceback" not in done.stderr


@pytest.mark.parametrize(
    ("typed", "meant"),
    [("delete", "del"), ("rm", "del"), ("set", "put"), ("list", "ls"), ("node remove", "node rm")],
)
def test_a_habitual_spelling_is_the_same_command(run, typed, meant):
    helps = [run(*words.split(), "--help") for words in (typed, meant)]
    assert [each.exit_code for each in helps] == [0, 0]
    assert helps[0].stdout.partition("\n")[2] == helps[1].stdout.partition("\n")[2]


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("lease delete", "revoke"),
        ("limit set", "apply"),
        ("status", "cluster status"),
        ("SET", "put"),
        ("flag", "experiment"),
        ("flags ls", "experiment"),
    ],
)
def test_a_word_of_another_tool_suggests_the_closest_command(run, typed, meant):
    assert f"Did you mean {meant!r}?" in run(*typed.split()).stderr


@pytest.mark.parametrize(
    ("typed", "hint"),
    [
        ("get --prefix f/", "Did you mean 'ls PREFIX'?"),
        ("get f/ --prefix", "Did you mean 'ls PREFIX'?"),
        ("list --prefix=f/", "Did you mean 'ls PREFIX'?"),
        ("get a -w json", "Did you mean 'get KEY -o json'?"),
        ("get a --json", "Did you mean '-o json'?"),
        ("--json ls", "Did you mean '-o json'?"),
        ("limit apply nope.yaml", "Error: nope.yaml: No such file or directory"),
        ("help expalin", "Did you mean 'explain'?"),
        ("help get more", "get has no further commands."),
        ("TTL a", "Did you mean 'get -o json'?"),
        ("lease timetolive 7", "Did you mean 'get -o json'?"),
        ("set a 1 ex 60", "Did you mean 'put KEY VALUE --ttl DURATION'?"),
        ("put a two words", "needs quotes."),
        ("queue put a 1 ex 60", "needs quotes."),
        ("lease get --prefix f/", "must come after --."),
    ],
)
def test_a_habit_gets_only_the_hint_that_fits_its_command(run, typed, hint):
    done = run(*typed.split())
    assert done.exit_code == exit_codes.USAGE
    assert done.stderr.rstrip().endswith(hint)


def test_every_suggested_command_line_exists(run):
    lines = {line for each in habits.COMMANDS.values() for line in each if " " in line}
    for line in sorted({*lines, *habits.OPTIONS.values(), *habits.SET_WORDS.values()}):
        assert run(*line.split(), "--help").exit_code == 0, line


def test_help_lists_the_commands_under_headings(run):
    assert "\nLeases, locks and elections:\n  lease " in run("--help").stdout
