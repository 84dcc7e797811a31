import json
import time
from pathlib import Path
from typing import Any

import pytest

from kvstore.cli.keys import export
from tests.support.live_cluster import SHARDS, LiveCluster, Seen, problem
from tests.unit.cli.conftest import Run


def lines(*fields: dict[str, Any]) -> bytes:
    return b"".join(json.dumps(each).encode() + b"\n" for each in fields)


def exported(run: Run, *arguments: str) -> list[dict[str, Any]]:
    done = run("export", *arguments)
    assert (done.exit_code, done.stderr) == (0, "")
    return [json.loads(line) for line in done.stdout_bytes.splitlines()]


def test_a_key_is_a_line_with_all_that_is_its_own(run: Run) -> None:
    run("put", "a/1", "é\n", "--content-type", "text/plain", "--ttl", "60s")
    run("put", "a/2", "-", stdin=b"\xff\x00")
    run("put", "b", "another prefix")
    first, second = exported(run, "a/")
    assert 50_000 < first.pop("ttl_ms") <= 60_000
    assert 0 < first.pop("ttl_from_ms") <= time.time() * 1000
    assert first == {"key": "a/1", "value": "é\n", "content_type": "text/plain"}
    assert second == {"key": "a/2", "value_b64": "/wA="}


def test_control_characters_beyond_ascii_are_escaped(run: Run) -> None:
    text = "\x9b31m\u202e"
    run("put", text, text)
    assert run("export").stdout_bytes.isascii()
    assert exported(run) == [{"key": text, "value": text}]


def test_what_was_exported_comes_back_whole(run: Run, cluster: LiveCluster) -> None:
    run("put", "a", "-", "--content-type", "text/plain", stdin=b"\xff\x00")
    run("put", "b", "", "--ttl", "60s")
    run("lease", "grant", "90s", "--id", "w7")
    run("put", "c", "here", "--lease", "w7")
    taken = run("export").stdout_bytes
    run("del", "--all", "--yes")
    run("lease", "revoke", "w7")
    assert run("import", stdin=taken).exit_code == 0
    found = {key: (each.value, each.content_type, each.lease) for key, each in cluster.keys.items()}
    assert found == {
        b"a": (b"\xff\x00", "text/plain", None),
        b"b": (b"", None, None),
        b"c": (b"here", None, "w7"),
    }
    assert [key for key, each in cluster.keys.items() if each.ttl_s is not None] == [b"b"]
    assert cluster.ask("GET", "/v1/leases/w7")["ttl_ms"] == 90_000


def test_an_import_revives_no_key_that_has_expired(run: Run, cluster: LiveCluster, monkeypatch) -> None:
    run("put", "brief", "v", "--ttl", "1h")
    run("put", "long", "v", "--ttl", "3h")
    run("put", "lasting", "v")
    now_ms = 1_800_000_000_000
    monkeypatch.setattr("kvstore.cli.keys.export._now_ms", lambda: now_ms)
    taken = run("export").stdout_bytes
    run("del", "--all", "--yes")

    def hours_left() -> dict[bytes, int | None]:
        return {key: each.ttl_s and round(each.ttl_s / 3600) for key, each in cluster.keys.items()}

    now_ms += 2 * 3_600_000
    done = run("import", stdin=taken)
    assert (done.exit_code, hours_left()) == (0, {b"long": 1, b"lasting": None})
    assert "1 key(s) have expired" in done.stderr
    assert run("import", "--shift-deadlines", stdin=taken).exit_code == 0
    assert hours_left() == {b"brief": 1, b"long": 3, b"lasting": None}
    now_ms -= 10 * 3_600_000  # A clock that is behind lengthens no time to live.
    assert run("import", stdin=taken).exit_code == 0
    assert hours_left() == {b"brief": 1, b"long": 3, b"lasting": None}


def test_the_holder_of_a_lock_is_not_exported(run: Run, cluster: LiveCluster) -> None:
    cluster.ask("POST", "/v1/locks/jobs", {"ttl": "60s"})
    cluster.ask("POST", "/v1/elections/boss", {"ttl": "60s", "value": "me"})
    cluster.put_policy("x", {"by": "all", "rate": "1/hour"})
    assert list(cluster.keys) == [b"_elections/boss", b"_limits/x", b"_locks/jobs"]
    assert [each["key"] for each in exported(run)] == ["_limits/x"]


def test_an_export_that_outlasts_the_history_fails(run: Run, cluster: LiveCluster) -> None:
    cluster.fill({b"k%04d" % number: b"1" for number in range(1200)} | {b"l": b"behind the prefix"})

    def compact(seen: Seen) -> None:
        if "cursor=" in seen.target:
            cluster.before = None
            for _ in range(3):
                cluster.fill({cluster.key_of_shard(shard, "other"): b"1" for shard in range(SHARDS)})
                cluster.advance(3600)

    cluster.before = compact
    done = run("export", "k")
    assert done.exit_code == 1
    assert "the export is incomplete" in done.stderr
    assert "kvctl backup create" in done.stderr


def test_bad_lines_are_named_and_the_others_stored(run: Run, cluster: LiveCluster) -> None:
    bad = {
        2: b"{nope",
        3: b"[1]",
        4: b'{"key": "s3cret"}',
        5: b'{"key": "a", "value": "s3cret", "value_b64": ""}',
        6: b'{"key": "a", "value": "s3cret", "tll_ms": 5}',
        7: b'{"key": "a", "value_b64": "s3cret!"}',
        8: b'{"key": "a", "value": 7}',
        9: b'{"key": "a", "value": "s3cret", "ttl_ms": "5s"}',
        10: b'{"key": "", "value": "s3cret"}',
        11: b"\xff",
        12: b'{"key": "a", "value": "\\ud800"}',
        13: b'{"key": "a", "value": "s3cret", "lease": "gone"}',
        14: b"[" * 100_000,
        15: b'{"key": "a", "value": "s3cret", "ttl_ms": ' + b"9" * 5000 + b"}",
    }
    done = run("import", stdin=lines({"key": "a", "value": "1"}) + b"\n".join(bad.values()) + b"\n\n"
               + lines({"key": "b", "value": "2"}))  # fmt: skip
    assert done.exit_code == 1
    *named, last = done.stderr.splitlines()
    assert sorted(int(line.split(":")[0].removeprefix("line ")) for line in named) == sorted(bad)
    assert f"{len(bad)} line(s)" in last
    assert "s3cret" not in done.stderr
    assert {key: each.value for key, each in cluster.keys.items()} == {b"a": b"1", b"b": b"2"}


def test_a_line_that_the_server_refuses_takes_no_other_with_it(run: Run, cluster: LiveCluster) -> None:
    given = [{"key": name, "value": "1"} for name in ("a", "_locks/x", "b")]
    done = run("import", stdin=lines(*given))
    assert done.exit_code == 1
    assert done.stderr.startswith("line 2: ")
    assert set(cluster.keys) == {b"a", b"b"}


def test_the_last_of_several_lines_of_one_key_wins(run: Run, cluster: LiveCluster) -> None:
    assert run("import", stdin=lines(*({"key": "a", "value": str(n)} for n in range(5)))).exit_code == 0
    assert cluster.keys[b"a"].value == b"4"


def test_a_time_to_live_of_almost_nothing_is_one_the_store_takes(run: Run, cluster: LiveCluster) -> None:
    assert run("import", stdin=lines({"key": "a", "value": "1", "ttl_ms": 0})).exit_code == 0
    put, _end_of_session = cluster.requests("POST", "/v1/batch")
    assert b"1000ms" in put.body


def test_what_ls_prints_can_be_imported(run: Run, cluster: LiveCluster) -> None:
    run("put", "a", "1")
    listed = run("ls", "-o", "jsonl").stdout_bytes
    assert run("import", stdin=listed).exit_code == 0
    assert cluster.keys[b"a"].version == 2


@pytest.mark.slow
def test_an_import_says_how_to_go_on_and_does(run: Run, cluster: LiveCluster, tmp_path: Path) -> None:
    file = tmp_path / "all.jsonl"
    file.write_bytes(lines(*({"key": f"k{n:04}", "value": "1"} for n in range(2500))))
    cluster.before = lambda seen: problem(503, "no-leader") if b"k2100" in seen.body else None
    broken = run("import", str(file), "--timeout", "2s")
    assert broken.exit_code == 6
    assert "--from-line 2001" in broken.stderr
    assert "nothing was changed" not in broken.stderr
    cluster.before = None
    done = run("import", str(file), "--from-line", "2001", "-o", "json")
    assert json.loads(done.stdout) == {"imported": 500, "refused": 0}
    assert len(cluster.keys) == 2500


def test_a_line_without_end_ends_the_import(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(export, "LINE_BYTES_MAX", 100)
    done = run("import", "-o", "json", stdin=b'{"key": "a", "value": "' + b"x" * 350 + b'"}\n'
               + lines({"key": "b", "value": "1"}))  # fmt: skip
    assert (done.exit_code, "line 1 has more than" in done.stderr) == (1, True)


def test_keys_that_are_copied_by_ls_keep_their_time_to_live(run: Run, cluster: LiveCluster) -> None:
    lease = run("lease", "grant", "1h").stdout.strip()
    for words in (("session", "--ttl", "10m"), ("plain",), ("worker", "--lease", lease)):
        run("put", words[0], "v", *words[1:])
    listed = run("ls", "-o", "jsonl").stdout
    run("del", "--all", "--yes")
    assert run("import", stdin=listed.encode()).exit_code == 0
    plain, session, worker = json.loads(run("ls", "-o", "json").stdout)["items"]
    assert ("ttl_ms" in plain, 0 < session["ttl_ms"] <= 600_000, worker["lease"]) == (False, True, lease)


def test_a_file_that_is_not_there_is_wrong_usage(run: Run, cluster: LiveCluster) -> None:
    assert run("import", "/nowhere/at/all").exit_code == 2
    assert not cluster.seen


def test_policies_experiments_and_caches_come_back(run: Run, cluster: LiveCluster) -> None:
    documents = {
        "/v1/limits/policies/api": {"by": "user", "rate": 3, "period": "hour"},
        "/v1/experiments/button": {"variants": {"old": 50, "green": 50}},
        "/v1/caches/pages": {"capacity": "1MiB"},
    }
    for target, document in documents.items():
        cluster.ask("PUT", target, document)
    stored = {key: each.value for key, each in cluster.keys.items()}
    assert list(stored) == [b"_caches/pages", b"_experiments/button", b"_limits/api"]
    cluster.fill({b"_limits/wrong": b'{"by": "nobody"}'})
    taken = run("export").stdout_bytes
    with LiveCluster() as new:
        done = run("import", "--endpoints", new.endpoints[0], "-o", "json", stdin=taken)
        assert json.loads(done.stdout) == {"imported": 3, "refused": 1}
        assert done.stderr.startswith("line 4: ")
        assert {key: each.value for key, each in new.keys.items()} == stored


def test_an_export_asks_for_nothing_beyond_its_prefix(run: Run, cluster: LiveCluster) -> None:
    exported(run, "shop/")
    assert all("end=shop0" in seen.target for seen in cluster.requests("GET", "/v1/kv"))


@pytest.mark.parametrize("field", [{"\ud800": 1}, {"lease": "\ud800", "lease_ttl_ms": 5000}])
def test_half_a_character_costs_only_its_line(run: Run, cluster: LiveCluster, field: dict[str, Any]) -> None:
    stale = {"key": "b", "value": "2", "staleness_ms": 3}
    done = run("import", stdin=lines({"key": "a", "value": "1", **field}, stale))
    assert (done.exit_code, done.stderr[:8], set(cluster.keys)) == (1, "line 1: ", {b"b"})


def test_an_import_undoes_neither_a_switch_nor_a_revocation(run: Run, cluster: LiveCluster) -> None:
    def token_ids() -> list[str]:
        return [
            each["id"] for each in json.loads(run("gateway", "token", "ls", "-o", "json").stdout)["tokens"]
        ]

    for name in ("harmful", "good"):
        cluster.ask("PUT", f"/v1/experiments/{name}", {"enabled": True})
        run("gateway", "token", "create")
    taken, (leaked, other) = run("export").stdout_bytes, token_ids()
    run("del", "--prefix", "_gateway/", "--yes")
    assert run("import", stdin=taken).exit_code == 0
    run("experiment", "off", "harmful")
    assert run("gateway", "token", "revoke", leaked).exit_code == 0
    done = run("import", stdin=taken)
    assert (done.exit_code, "stays off" in done.stderr, f"{leaked} was revoked" in done.stderr) == (
        0,
        True,
        True,
    )
    stored = cluster.ask("GET", "/v1/experiments")["experiments"]
    assert (stored["harmful"]["enabled"], stored["good"]["enabled"], token_ids()) == (False, True, [other])
