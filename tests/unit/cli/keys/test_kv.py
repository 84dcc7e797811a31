"""put, get, del, ls, incr."""

import json
from pathlib import Path

import pytest

from tests.support.live_cluster import LiveCluster, problem
from tests.support.shares import few, few_rows
from tests.unit.cli.conftest import Run


def test_what_is_put_is_printed_byte_for_byte(run: Run) -> None:
    assert run("put", "a", "1").stdout == ""
    got = run("get", "a")
    assert (got.exit_code, got.stdout_bytes, got.stderr) == (0, b"1", "")


def test_a_value_can_come_from_stdin_or_a_file(run: Run, tmp_path: Path) -> None:
    (tmp_path / "v").write_bytes(b"\x00\xff\n")
    run("put", "a", "-", stdin=b"from\nstdin\xff")
    run("put", "b", f"@{tmp_path / 'v'}")
    run("put", "c", "@@home")
    assert run("get", "a").stdout_bytes == b"from\nstdin\xff"
    assert run("get", "b").stdout_bytes == b"\x00\xff\n"
    assert run("get", "c").stdout_bytes == b"@home"


@pytest.mark.parametrize("command", [("put",), ("queue", "put")])
@pytest.mark.parametrize(
    ("typed", "value"),
    few_rows(
        [
            ("-- k @.env", None),
            ("--text -- k @.env", b"@.env"),
            ("--file -- k @.env", b"secret"),
            ("k -- -", None),
            ("-- k @@x", None),
            ("--text --file k x", None),
            ("--text -- k -", b"-"),
            ("k @@x --text", b"@@x"),
            ("--file -- k -", b"piped"),
            ("k --file .env", b"secret"),
            ("k @.env --", b"secret"),
            ("-- k a@b", b"a@b"),
        ],
        3,
    ),
)
def test_after_two_dashes_a_value_is_a_file_only_on_request(
    run: Run, tmp_path: Path, monkeypatch, command, typed, value
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / ".env").write_text("secret")
    done = run(*command, *typed.split(), stdin=b"piped")
    assert (done.exit_code, "--text or --file" in done.stderr) == ((0, False) if value else (2, True))
    found = run("get", "k") if command == ("put",) else run("queue", "peek", "k", "-o", "raw")
    assert found.stdout_bytes.strip() == (value or b"")


@pytest.mark.parametrize(
    "typed", few(["put k @/dev/zero", "limit apply /dev/zero", "txn /dev/zero", "cert show /dev/zero"], 1)
)
def test_a_file_without_end_is_refused(run: Run, typed: str) -> None:
    refused = run(*typed.split())
    assert refused.exit_code != 0
    assert "/dev/zero: a file may have at most 64 MiB" in refused.stderr


@pytest.mark.parametrize(
    ("words", "exit_code"),
    [
        (("--prefix", ""), 2),
        (("--prefix", "a", "--all"), 2),
        (("a", "--all"), 2),
        (("--all",), 0),
        (("--prefix", "", "--all"), 0),
    ],
)
def test_deleting_every_key_needs_a_word_of_its_own(run: Run, cluster: LiveCluster, words, exit_code) -> None:
    run("put", "a", "1")
    assert (run("del", *words).exit_code, list(cluster.keys)) == (2, [b"a"])
    done = run("del", *words, "--yes")
    assert (done.exit_code, "--all" in done.stderr, bool(cluster.keys)) == (exit_code, *[bool(exit_code)] * 2)


def test_a_file_that_is_not_there_is_wrong_usage(run: Run, cluster: LiveCluster) -> None:
    refused = run("put", "a", "@/nowhere/at/all")
    assert refused.exit_code == 2
    assert "No such file" in refused.stderr
    assert not cluster.seen


PEM = "-----BEGIN KEY-----\ns3cret\n-----END KEY-----"


@pytest.mark.parametrize("value", few(["-5", PEM, "---\nport: 80", "-Xmx2g -Xms1g", "--"], 2))
def test_a_value_may_begin_with_a_dash(run: Run, cluster: LiveCluster, value: str) -> None:
    typed = ["--", value] if value == "--" else [value]
    assert run("put", "a", *typed).exit_code == 0
    assert run("put", "--ttl", "5m", "b", *typed).exit_code == 0
    assert [cluster.keys[key].value for key in (b"a", b"b")] == [value.encode()] * 2


@pytest.mark.parametrize("arguments", [("a", PEM, "x"), ("a", "x", PEM), (PEM, "a", "--if-absnt")])
def test_no_error_repeats_a_value(run: Run, cluster: LiveCluster, arguments: tuple[str, ...]) -> None:
    refused = run("put", *arguments)
    assert refused.exit_code == 2
    assert "s3cret" not in refused.stderr
    assert not cluster.seen


def test_a_misspelt_option_is_named_and_what_to_do_with_a_value_like_it(run: Run) -> None:
    refused = run("put", "a", "1", "--if-absnt")
    assert refused.exit_code == 2
    assert "--if-absnt" in refused.stderr
    assert "--if-absent" in refused.stderr
    assert "must come after --" in refused.stderr


def test_an_absent_key_exits_3_and_prints_nothing(run: Run) -> None:
    got = run("get", "nope")
    assert (got.exit_code, got.stdout) == (3, "")
    assert "key not found: nope" in got.stderr


def test_a_condition_that_fails_exits_4(run: Run) -> None:
    run("put", "a", "1")
    assert run("put", "a", "2", "--if-absent").exit_code == 4
    assert run("put", "a", "2", "--if-revision", "9").exit_code == 4
    assert run("put", "a", "2", "--if-revision", "1").exit_code == 0
    assert run("del", "a", "--if-revision", "1").exit_code == 4


def test_json_describes_an_item_and_a_write(run: Run) -> None:
    written = json.loads(run("put", "a", "x", "-o", "json", "--content-type", "text/plain").stdout)
    assert written == {"revision": 1, "version": 1, "created": True}
    item = json.loads(run("-o", "json", "get", "a").stdout)
    assert item == {
        "key": "a",
        "value": "x",
        "revision": 1,
        "create_revision": 1,
        "version": 1,
        "lease": None,
        "content_type": "text/plain",
    }


def test_values_that_are_no_text_are_base64_in_json(run: Run) -> None:
    run("put", "a", "-", stdin=b"\xff")
    assert json.loads(run("get", "a", "-o", "jsonl").stdout)["value_b64"] == "/w=="


def test_the_value_before_is_printed_when_asked_for(run: Run) -> None:
    run("put", "a", "old")
    assert run("put", "a", "new", "--prev").stdout == "old"
    assert json.loads(run("del", "a", "--prev", "-o", "json").stdout)["prev"]["value"] == "new"


def test_deleting_what_is_absent_is_no_error_and_says_so_in_json(run: Run) -> None:
    gone = run("del", "nope", "-o", "json")
    assert gone.exit_code == 0
    assert json.loads(gone.stdout)["deleted"] == 0


def test_a_prefix_delete_from_a_script_needs_yes(run: Run, cluster: LiveCluster) -> None:
    for name in ("p/1", "p/2", "q"):
        run("put", name, "1")
    refused = run("del", "--prefix", "p/")
    assert refused.exit_code == 2
    assert "2 key(s)" in refused.stderr
    assert "--yes" in refused.stderr
    assert run("del", "--prefix", "p/", "--yes").exit_code == 0
    assert sorted(cluster.keys) == [b"q"]


@pytest.mark.parametrize(
    "arguments",
    few(
        [("del",), ("del", "a", "--prefix", "b"), ("del", "--prefix", "p", "--prev"), ("put", "a"), ("get",)],
        2,
    ),
)
def test_calls_that_make_no_sense_are_wrong_usage(run: Run, arguments: tuple[str, ...]) -> None:
    assert run(*arguments).exit_code == 2


def test_lists_are_tables_of_shortened_values(run: Run) -> None:
    run("put", "a", "x" * 100)
    run("put", "b", "-", stdin=b"two\nlines\xff")
    lines = run("ls").stdout.splitlines()
    assert lines[0].split() == ["KEY", "REVISION", "VERSION", "VALUE"]
    assert lines[1].endswith("x…")
    assert lines[2].endswith(r"two\nlines\xff")


@pytest.mark.slow
def test_lists_have_forms_for_programs(run: Run) -> None:
    for name in ("user/2", "user/1", "other"):
        run("put", name, name.upper())
    assert run("ls", "user/", "-o", "raw").stdout == "user/1\nuser/2\n"
    assert [json.loads(line)["value"] for line in run("ls", "-o", "jsonl").stdout.splitlines()] == [
        "OTHER",
        "USER/1",
        "USER/2",
    ]
    document = json.loads(run("ls", "user/", "-o", "json", "--keys-only", "--reverse", "--limit", "1").stdout)
    assert document["count"] == 1
    assert document["items"][0]["key"] == "user/2"
    assert "value" not in document["items"][0]
    assert run("ls", "--start", "p", "--count").stdout == "2\n"
    assert run("ls", "user/", "--end", "user/2", "-o", "raw").stdout == "user/1\n"
    assert run("ls", "user/", "--after", "user/1", "-o", "raw").stdout == "user/2\n"
    assert run("ls", "user/", "--after", "user/2", "--reverse", "-o", "raw").stdout == "user/1\n"


def test_an_empty_list_is_an_empty_table(run: Run) -> None:
    assert run("ls").stdout.splitlines() == ["KEY  REVISION  VERSION  VALUE"]
    assert run("ls", "-o", "jsonl").stdout == ""


@pytest.mark.slow
def test_counters_print_their_value(run: Run) -> None:
    assert run("incr", "n").stdout == "1\n"
    assert run("incr", "n", "--by", "-3", "-o", "jsonl").stdout == '{"value": -2, "revision": 2}\n'
    assert run("incr", "n", "-3").stdout == "-5\n"
    assert run("incr", "n", "3").stdout == "-2\n"
    assert run("incr", "n", "3", "--by", "3").exit_code == 2
    assert run("incr", "n", "--max", "0", "--by", "5").exit_code == 1
    run("put", "t", "x")
    refused = run("incr", "t")
    assert refused.exit_code == 1
    assert "not a decimal integer" in refused.stderr


def test_keys_are_bytes_whatever_the_terminal_thinks(run: Run, cluster: LiveCluster) -> None:
    run("put", "\udcff/ü", "1")
    assert list(cluster.keys) == ["\udcff/ü".encode("utf-8", "surrogateescape")]
    assert run("get", "\udcff/ü").stdout == "1"


def test_refusals_name_the_request(run: Run, cluster: LiveCluster) -> None:
    cluster.before = lambda seen: problem(403, "denied", detail="not yours")
    refused = run("get", "a")
    assert refused.exit_code == 5
    assert "not yours [request r-1]" in refused.stderr


def test_a_write_that_surely_did_not_happen_says_so(run: Run, cluster: LiveCluster) -> None:
    cluster.before = lambda seen: problem(503, "no-leader", detail="shard 1 has no leader")
    refused = run("put", "a", "1", "--timeout", "300ms")
    assert refused.exit_code == 6
    assert "shard 1 has no leader; nothing was changed" in refused.stderr
    assert "nothing" not in run("get", "a", "--timeout", "300ms").stderr


def test_an_unknown_outcome_exits_6_and_says_what_to_do(run: Run, cluster: LiveCluster) -> None:
    cluster.before = lambda seen: problem(504, "outcome-unknown")
    unknown = run("put", "a", "1", "--timeout", "300ms")
    assert unknown.exit_code == 6
    assert "may have happened" in unknown.stderr
    assert "next: read the key back" in unknown.stderr
    assert unknown.stdout == ""


@pytest.mark.parametrize("words", [("fruit/*",), ("--prefix", "fruit/*", "--yes")])
def test_a_delete_says_that_a_star_is_no_wildcard(run: Run, monkeypatch, words) -> None:
    monkeypatch.setattr("kvstore.cli.output.is_interactive", lambda **_: True)
    run("put", "fruit/a", "1")
    assert "* is not a wildcard" in run("del", *words).stderr
    assert run("get", "fruit/a").stdout == "1"
