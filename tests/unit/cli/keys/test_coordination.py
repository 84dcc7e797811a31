"""txn, watch, lease, lock, elect."""

import json
import os
import signal
import subprocess
import sys
import threading
from itertools import pairwise
from pathlib import Path

import pytest

from kvstore.cli import output, waiting
from kvstore.client import Client
from tests.support.live_cluster import Answer, Drop, LiveCluster, Seen
from tests.support.processes import Work, is_alive, until
from tests.support.shares import few, few_rows
from tests.unit.cli.conftest import Run, cluster_of

ROOT = Path(__file__).parents[4]
SHOW_FENCE = "echo $KVCTL_LOCK$KVCTL_ELECTION $KVCTL_FENCE"


def start(cluster: LiveCluster, *arguments: str) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        [sys.executable, "-m", "kvstore.cli", "--endpoints", ",".join(cluster.endpoints), *arguments],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
    )


# txn


def test_a_transaction_takes_the_branch_of_its_compares(run: Run) -> None:
    taken = run("txn", "--if", "job absent", "--then", "put job me", "--then", "get job", "--else", "get job")
    assert (taken.exit_code, taken.stdout) == (0, "me\n")
    late = run("txn", "--if", "job absent", "--then", "put job you", "--else", "get job")
    assert (late.exit_code, late.stdout) == (4, "me\n")


@pytest.mark.parametrize(
    ("compare", "holds"),
    few_rows([
        ("a.value == x y", True), ("a.value = x y", True), ("a.value != x y", False), ("a.revision==1", True),
        ("a.version >= 2", False), ("a.version<2", True), ("a.create_revision > 0", True), ("a exists", True),
        ("a absent", False), ("a.b.value == 1", False), ("nope.revision == 0", True),
    ], 6),
)  # fmt: skip
def test_every_form_of_a_compare_is_understood(run: Run, compare: str, holds: bool) -> None:
    run("put", "a", "x y")
    assert run("txn", "--if", compare, "--then", "incr n").exit_code == (0 if holds else 4)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("value", "compare", "holds"),
    [
        ("present", "k.value == absent", False), ("absent", "k.value == absent", True),
        ("x", "k.value == file exists", False), ("a.version=2", "k.value == a.version=2", True),
        ("a.version=2", "k.value != a.version=2", False), ("x", "k.value ==x", True),
        ("x", "k.value == x ", True),
        (" x", "k.value ==  x", True), ("=x", "k.value = =x", True), ("<3", "k.value=<3", True),
    ],
)  # fmt: skip
def test_the_text_of_a_compare_is_never_taken_for_another(
    run: Run, value: str, compare: str, holds: bool
) -> None:
    run("put", "k", value)
    assert run("txn", "--if", compare, "--then", "incr n").exit_code == (0 if holds else 4)


def test_stdin_is_the_same_for_all_operations(run: Run, cluster: LiveCluster) -> None:
    run("txn", "--then", "put a -", "--then", "put b -", stdin=b"x")
    assert [cluster.keys[key].value for key in (b"a", b"b")] == [b"x", b"x"]


def test_operations_of_a_transaction_take_quotes_options_and_numbers(run: Run, cluster: LiveCluster) -> None:
    done = run("txn", "--then", "put 'a b' 'x y' --ttl 30s", "--then", "incr n -5", "--then", "del a",
               "-o", "json")  # fmt: skip
    assert done.exit_code == 0, done.stderr
    content = json.loads(done.stdout)
    assert content["succeeded"] is True
    assert [row["op"] for row in content["results"]] == ["put", "incr", "delete"]
    assert content["results"][1]["value"] == -5
    assert sum(content["revisions"].values()) >= 2
    assert cluster.keys[b"a b"].value == b"x y"


def test_a_document_may_enqueue_and_acknowledge(run: Run) -> None:
    def txn(form, **operation):
        then = [{"op": "incr", "key": "n"}, {"queue": "q", **operation}]
        return run("txn", "-", "-o", form, stdin=json.dumps({"then": then}).encode())

    row = json.loads(txn("json", op="enqueue", value_b64="/w==").stdout)["results"][1]
    job = json.loads(run("queue", "take", "q", "-o", "json").stdout)
    assert (row, job["value_b64"]) == ({"op": "enqueue", "queue": "q", "id": job["id"]}, "/w==")
    assert "QUEUE" in txn("table", op="ack", token=job["token"]).stdout
    assert txn("raw", op="ack", token=job["token"]).exit_code != 0
    assert run("get", "n").stdout.strip() == "2"


def test_a_transaction_may_come_as_a_document(run: Run, tmp_path: Path) -> None:
    then = [{"op": "put", "key": "a", "value_b64": "/w=="}, {"op": "get", "key": "a"}]
    document = {"if": [{"key": "a", "revision": {"eq": 0}}], "then": then}
    done = run("txn", "-", stdin=json.dumps(document).encode())
    assert (done.exit_code, done.stdout_bytes) == (0, b"\xff\n")
    (tmp_path / "t.json").write_text(json.dumps(document))
    assert run("txn", f"@{tmp_path / 't.json'}").exit_code == 4
    table = run("txn", "--then", "get a", "-o", "table")
    assert "OP" in table.stdout


@pytest.mark.parametrize(
    "arguments",
    few([
        ["--if", "a"], ["--if", "a.revision == x"], ["--then", "put a"], ["--then", "frob a"], [],
        ["--then", "put a 1 --what 2"], ["--then", "put a 'b"], ["--then", "incr a b"],
        ["-", "--then", "get a"],
    ], 3),
)  # fmt: skip
def test_a_transaction_that_is_not_understood_is_wrong_usage(
    run: Run, cluster: LiveCluster, arguments: list[str]
) -> None:
    assert run("txn", *arguments).exit_code == 2
    assert not cluster.seen


@pytest.mark.parametrize(
    "document",
    few(
        [
            b"{",
            b"[]",
            b'{"iff":[]}',
            b'{"then":[{"op":"frob","key":"a"}]}',
            b'{"if":[{"key":"a","size":{"eq":1}}]}',
            b'{"then":[{"op":"put","key":"a"}]}',
            b'{"then":[{"op":"put","key":"a","value":80}]}',
            b'{"then":[{"op":"put","key":"a","value":{"port":80}}]}',
            b'{"then":[{"op":"put","key":"a","value":"1","vlaue":"2"}]}',
            b'{"then":[{"op":"get","key":5}]}',
        ],
        2,
    ),
)
def test_a_document_that_is_not_understood_is_wrong_usage(
    run: Run, cluster: LiveCluster, document: bytes
) -> None:
    assert run("txn", "-", stdin=document).exit_code == 2
    assert not cluster.seen


@pytest.mark.parametrize(
    "compare", ["w.value >= 30", 'w.value >= "30"', '"s/".count < 1', "s/*.count < 1", "w .number < 1"]
)
def test_a_compare_that_would_hold_by_mistake_is_refused(
    run: Run, cluster: LiveCluster, compare: str
) -> None:
    assert run("txn", "--if", compare, "--then", "put a 1").exit_code == 2
    assert not cluster.seen


def test_a_transaction_compares_numbers_and_counts(run: Run) -> None:
    run("put", "w", "5")
    compares = ["w.number >= 30", "w.bytes >= 30", "w.number > -1", "w.count == 1", "s/.count > 0"]
    assert [run("txn", "--if", each).exit_code for each in compares] == [4, 0, 0, 0, 4]
    document = {"if": [{"start": "a", "count": {"eq": 1}}, {"key": "w", "value_b64": {"ge": "MzA="}}]}
    assert run("txn", "-", stdin=json.dumps(document).encode()).exit_code == 0
    assert "5 - 30 is below the minimum 0" in run("txn", "--then", "incr w -30 --min 0 --ttl 1h").stderr


def test_a_document_has_all_that_the_api_takes(run: Run, cluster: LiveCluster) -> None:
    compares = [{"key": "a", "revision": {"eq": 0}, "version": {"lt": 1}}, {"key": "a", "value": {"ne": "x"}}]
    then = [{"op": "incr", "key": "n", "by": 0, "min": 0}, {"op": "put", "key": "b", "value": "", "ttl": 30}]
    document = json.dumps({"if": compares, "then": then, "else": []})
    for encoding in ("utf-8", "utf-8-sig", "utf-16"):
        assert run("txn", "-", stdin=document.encode(encoding)).exit_code == 0
    assert (cluster.keys[b"n"].value, cluster.keys[b"b"].value) == (b"0", b"")


@pytest.mark.parametrize(
    "wrong", ["--then=put s3cret", "--if=a.revision == s3cret", "--if=s3cret", "--then=s3cret x"]
)
def test_no_error_of_a_transaction_repeats_what_it_holds(run: Run, wrong: str) -> None:
    refused = run("txn", "--then", "get a", wrong)
    assert refused.exit_code == 2
    assert "expected" in refused.stderr
    assert "s3cret" not in refused.stderr


# watch


def changes(cluster: LiveCluster) -> str:
    """Change keys of one shard, so that a watch keeps their order. Returns the position before."""
    assert cluster.map.shard_of(b"w/a") == cluster.map.shard_of(b"w/c")
    before = cluster.ask("GET", "/v1/kv")["pos"]
    with Client(*cluster.endpoints) as kv:
        kv.put("w/a", "1")
        kv.put("w/c", b"\xff")
        kv.delete("w/a")
        kv.put("other", "x")
    return before


def first_position(run: Run, before: str) -> str:
    return json.loads(run("watch", "--prefix", "w/", "--from", before, "-n", "1", "-o", "jsonl").stdout)[
        "pos"
    ]


@pytest.mark.slow
def test_changes_are_printed_from_a_position_on(run: Run, cluster: LiveCluster) -> None:
    before = changes(cluster)
    seen = run("watch", "--prefix", "w/", "--from", before, "-n", "3", "--prev", "-o", "jsonl")
    assert seen.exit_code == 0, seen.stderr
    rows = [json.loads(line) for line in seen.stdout.splitlines()]
    assert [(row["type"], row["key"]) for row in rows] == [("put", "w/a"), ("put", "w/c"), ("delete", "w/a")]
    assert rows[1]["value_b64"] == "/w=="
    assert rows[2]["prev"] == {"value": "1"}
    rest = run("watch", "--prefix", "w/", "--from", rows[1]["pos"], "--idle", "0.2s", "-o", "raw")
    assert (rest.exit_code, rest.stdout) == (0, "")
    assert run("watch", "w/c", "--from", before, "-n", "1", "-o", "raw").stdout_bytes == b"\xff\n"
    assert "delete" in run("watch", "--prefix", "w/", "--from", before, "-n", "3").stdout


def test_a_snapshot_is_printed_first(run: Run, cluster: LiveCluster) -> None:
    changes(cluster)
    seen = run("watch", "--prefix", "w/", "--snapshot", "-n", "1", "-o", "jsonl")
    first, item = (json.loads(line) for line in seen.stdout.splitlines())
    assert (first["type"], first["count"]) == ("resynced", 1)
    assert (item["type"], item["key"]) == ("item", "w/c")


def test_a_command_runs_for_each_change(run: Run, cluster: LiveCluster, tmp_path: Path) -> None:
    before = changes(cluster)
    command = f'echo "$KVCTL_EVENT $KVCTL_KEY $KVCTL_REVISION $(cat | wc -c)" >> {tmp_path / "seen"}'
    done = run("watch", "--prefix", "w/", "--from", before, "-n", "3", "--exec", command)
    assert (done.exit_code, done.stdout) == (0, "")
    lines = [line.split() for line in (tmp_path / "seen").read_text().splitlines()]
    assert [(line[0], line[1], line[3]) for line in lines] == [
        ("put", "w/a", "1"), ("put", "w/c", "1"), ("delete", "w/a", "0")]  # fmt: skip


def test_a_command_that_fails_ends_the_watch_and_says_where_to_go_on(run: Run, cluster: LiveCluster) -> None:
    before = changes(cluster)
    done = run("watch", "--prefix", "w/", "--from", before, "--exec", "exit 9")
    assert done.exit_code == 9
    assert f"--from {first_position(run, before)}" in done.stderr


@pytest.mark.slow
def test_a_watch_that_is_ended_leaves_nothing_of_its_command_behind(
    run: Run, cluster: LiveCluster, work: Work
) -> None:
    before = changes(cluster)
    command = f"{work.script}; echo more"
    process = start(cluster, "watch", "--prefix", "w/", "--from", before, "--exec", command)
    worker = work.process()
    process.terminate()
    out, complaint = process.communicate(timeout=30)
    assert (process.returncode, is_alive(worker), out) == (143, False, b"")
    assert f"--from {first_position(run, before)}" in complaint.decode()


def test_a_watch_needs_to_know_what_and_a_form_that_flows(run: Run, cluster: LiveCluster) -> None:
    for wrong in ([], ["k", "--prefix", "p"], ["k", "-o", "json"], ["k", "--from", "p0", "--snapshot"]):
        assert run("watch", *wrong).exit_code == 2
    assert not cluster.seen


# lease


@pytest.mark.slow
def test_a_lease_is_made_shown_renewed_and_ended(run: Run, cluster: LiveCluster) -> None:
    made = run("lease", "grant", "30s", "--id", "mine").stdout.strip()
    assert made == "mine"
    assert run("put", "a", "1", "--lease", "mine").exit_code == 0
    shown = json.loads(run("lease", "get", "mine", "-o", "json").stdout)
    assert shown["keys"] == [{"key": "a"}]
    assert 29_000 < shown["remaining_ms"] <= 30_000 == shown["ttl_ms"]
    assert run("lease", "get", "mine", "-o", "raw").stdout == "a\n"
    assert run("lease", "keepalive", "mine", "--once", "-o", "jsonl").exit_code == 0
    assert run("lease", "ls", "-o", "raw").stdout == "mine\n"
    assert "REMAINING MS" in run("lease", "ls").stdout
    assert run("lease", "revoke", "mine").exit_code == 0
    assert run("get", "a").exit_code == 3
    for command in (["get"], ["revoke"], ["keepalive"]):
        assert run("lease", *command, "mine").exit_code == 3


@pytest.mark.slow
def test_a_lease_is_kept_until_it_is_gone(run: Run, cluster: LiveCluster) -> None:
    with Client(*cluster.endpoints) as kv:
        lease = kv.grant(2.0)
        ended = threading.Thread(target=lambda: (until(lambda: renewals(cluster) > 1), kv.revoke(lease.id)))
        ended.start()
        assert run("lease", "keepalive", lease.id).exit_code == 3
        ended.join()


def renewals(cluster: LiveCluster) -> int:
    return len([seen for seen in cluster.requests("PUT", "/v1/") if seen.target.endswith("/keepalive")])


def test_a_key_with_a_ttl_goes_by_itself(run: Run, cluster: LiveCluster) -> None:
    run("put", "a", "1", "--ttl", "2s")
    assert 0 < json.loads(run("get", "a", "-o", "json").stdout)["ttl_ms"] <= 2000
    cluster.advance(2)
    until(lambda: run("get", "a").exit_code == 3)


# lock and elect


@pytest.mark.slow
def test_a_command_runs_with_the_fence_while_the_lock_is_held(cluster: LiveCluster) -> None:
    fences = []
    for _ in range(2):
        done = start(cluster, "lock", "jobs", "--ttl", "5s", "--", "sh", "-c", SHOW_FENCE)
        out, complaint = done.communicate(timeout=30)
        assert (done.returncode, complaint) == (0, b"")
        name, fence = out.split()
        assert name == b"jobs"
        fences.append(int(fence))
    assert fences[0] < fences[1]
    assert b"_locks/jobs" not in cluster.keys, "given back"


@pytest.mark.slow
def test_a_lock_that_is_not_taken_exits_4_and_the_commands_own_code_is_kept(cluster: LiveCluster) -> None:
    with Client(*cluster.endpoints) as kv, kv.lock("jobs"):
        refused = start(cluster, "lock", "jobs", "--wait", "0", "--", "touch", "/nowhere/at/all")
        assert refused.wait(30) == 4
    assert start(cluster, "lock", "jobs", "--", "sh", "-c", "exit 9").wait(30) == 9
    assert start(cluster, "lock", "jobs", "--", "/no/such/command").wait(30) == 1
    assert b"_locks/jobs" not in cluster.keys


@pytest.mark.slow
def test_the_holders_of_a_semaphore_are_shown_as_text(run: Run, cluster: LiveCluster) -> None:
    assert run("lock", "pool", "--show").exit_code == 3
    with Client(*cluster.endpoints) as kv, kv.semaphore("pool", 2, value="ann\x1b[2J"):
        holder = start(cluster, "lock", "pool", "--permits", "2", "--value", "bob")
        try:
            assert holder.stdout is not None
            fence = holder.stdout.readline().strip().decode()
            shown = run("lock", "pool", "--show").stdout
            assert run("lock", "pool", "--permits", "2", "--wait", "0").exit_code == 4
        finally:
            holder.terminate()
            holder.communicate()
    assert [line.split()[0] for line in shown.splitlines()[1:3]] == ["ann\\x1b[2J", "bob"]
    assert shown.splitlines()[2].split()[1] == fence


@pytest.mark.slow
@pytest.mark.parametrize(("command", "naming"), [("lock", ["--value"]), ("elect", [])])
def test_a_holder_is_shown_and_freed_and_its_command_is_stopped(
    run: Run, cluster: LiveCluster, command: str, naming: list[str]
) -> None:
    job = ("--ttl", "3s", "--", "sh", "-c", "echo $KVCTL_FENCE; exec sleep 600")
    with start(cluster, command, "job", *naming, "ann", *job) as ann:
        assert ann.stdout is not None
        fence = ann.stdout.readline().strip().decode()
        with start(cluster, command, "job", *naming, "bob\x1b", "--", "true") as bob:
            try:
                until(lambda: "WAITER" in run(command, "job", "--show").stdout)
                _, holder, _, waiter = map(str.split, run(command, "job", "--show").stdout.splitlines())
                assert (holder[:2], holder[-1], waiter[0]) == (["ann", fence], "ago)", "bob\\x1b")
                assert run(command, "job", "--free", str(int(fence) + 1)).exit_code == 4
                assert run(command, "job", "--free", fence, "--show").exit_code == 2
                assert run(command, "job", "--free", fence).exit_code == 0
                assert (bob.wait(120), ann.wait(120)) == (0, 1)
            finally:
                ann.kill(), bob.kill()
        assert b"was lost: the command was stopped" in ann.communicate()[1]
    assert run(command, "job", "--show").exit_code == 3


@pytest.mark.slow
def test_a_command_that_ends_unaware_of_its_freed_lock_fails(cluster: LiveCluster) -> None:
    kvctl = f"{sys.executable} -m kvstore.cli --endpoints {cluster.endpoints[0]}"
    job = f"{kvctl} lock job --free $KVCTL_FENCE"
    with start(cluster, "lock", "job", "--ttl", "1h", "--", "sh", "-c", job) as holder:
        assert (b"was lost" in holder.communicate()[1], holder.returncode) == (True, 1)


@pytest.mark.slow
def test_times_to_live_are_set_by_incr_and_changed_by_touch(run: Run) -> None:
    def ttl_ms(key: str) -> int | None:
        return json.loads(run("get", key, "-o", "json").stdout).get("ttl_ms")

    assert run("touch", "a", "--ttl", "1m").exit_code == 3
    run("incr", "a", "--ttl", "1h")
    assert run("txn", "--then", "incr b 5 --ttl 1h").stdout == "5\n"
    assert min(ttl_ms("a"), ttl_ms("b")) > 600_000
    assert run("touch", "a").exit_code == 2
    run("touch", "a", "--ttl", "10m")
    run("touch", "b", "--no-ttl")
    assert (ttl_ms("a") <= 600_000, ttl_ms("b")) == (True, None)


@pytest.mark.slow
def test_a_person_hears_what_is_waited_for(
    run: Run, cluster: LiveCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(output, "is_interactive", lambda *, is_quiet: not is_quiet)
    monkeypatch.setattr(waiting, "INTERVAL_S", 0.02)
    with Client(*cluster.endpoints) as kv, kv.lock("jobs") as held, kv.elect("svc", "me"):
        waited = run("lock", "jobs", "--wait", "0.2s", "--", "true")
        assert f"waiting for lock jobs: held with fence {held.fence}" in waited.stderr
        # The length of the queue changes when the waiter enters or leaves it. Only a change is printed.
        assert all(first != second for first, second in pairwise(waited.stderr.splitlines()))
        assert "waiting for leadership of svc: held" in run("elect", "svc", "x", "--wait", "0.2s").stderr
        assert "waiting" not in run("lock", "jobs", "--wait", "0.2s", "-q", "--", "true").stderr


@cluster_of(3)
def test_a_lock_that_nobody_answers_for_is_given_up_with_what_was_tried(
    run: Run, cluster: LiveCluster
) -> None:
    cluster.stop()
    refused = run("lock", "jobs", "--timeout", "0.1s", "--", "true")
    assert refused.exit_code == 6
    assert "no answer within 0.1 s\n" in refused.stderr
    assert refused.stderr.count("not sent: refused") == len(cluster.endpoints)


@pytest.mark.slow
def test_a_command_is_ended_when_its_lock_is_lost(cluster: LiveCluster) -> None:
    process = start(cluster, "lock", "jobs", "--ttl", "1s", "--", "sh", "-c", "echo ready; exec sleep 60")
    assert process.stdout is not None
    assert process.stdout.readline() == b"ready\n"

    def refuse(seen: Seen) -> Answer | None:
        raise Drop

    cluster.before = refuse
    _, complaint = process.communicate(timeout=30)
    assert process.returncode == 1
    assert b"lock jobs was lost" in complaint


@pytest.mark.slow
def test_a_stubborn_command_is_killed_after_its_grace(cluster: LiveCluster) -> None:
    script = "trap '' TERM; echo ready; while :; do sleep 0.1; done"
    process = start(cluster, "lock", "jobs", "--ttl", "1s", "--grace", "0.2s", "--", "sh", "-c", script)
    assert process.stdout is not None
    assert process.stdout.readline() == b"ready\n"
    cluster.advance(60)
    assert process.wait(30) == 1


@pytest.mark.slow
def test_signals_are_handed_on_to_the_command_and_the_lock_is_given_back(cluster: LiveCluster) -> None:
    script = "trap 'exit 7' TERM; echo ready; while :; do sleep 0.05; done"
    process = start(cluster, "lock", "jobs", "--", "sh", "-c", script)
    assert process.stdout is not None
    assert process.stdout.readline() == b"ready\n"
    process.send_signal(signal.SIGTERM)
    assert process.wait(30) == 7
    assert b"_locks/jobs" not in cluster.keys


@pytest.mark.slow
def test_the_lock_is_given_back_when_all_of_its_command_is_gone(cluster: LiveCluster, work: Work) -> None:
    process = start(cluster, "lock", "jobs", "--", "sh", "-c", f"{work.script}; echo more")
    worker = work.process()
    alive = []

    def look(seen: Seen) -> Answer | None:
        if seen.method == "DELETE":
            alive.append(is_alive(worker))
        return None

    cluster.before = look
    process.terminate()
    assert process.wait(30) == 143
    assert alive == [False]


@pytest.mark.slow
def test_a_lock_that_is_lost_ends_what_its_command_has_started(cluster: LiveCluster, work: Work) -> None:
    process = start(cluster, "lock", "jobs", "--ttl", "1s", "--", "sh", "-c", f"{work.script}; echo more")
    worker = work.process()
    cluster.advance(60)
    assert process.wait(30) == 1
    assert not is_alive(worker)


@pytest.mark.slow
def test_without_a_command_the_lock_is_held_until_interrupted(cluster: LiveCluster) -> None:
    process = start(cluster, "lock", "jobs", "-o", "jsonl")
    assert process.stdout is not None
    assert json.loads(process.stdout.readline())["fence"] >= 1
    process.send_signal(signal.SIGINT)
    process.communicate(timeout=30)
    assert process.returncode == 130
    assert b"_locks/jobs" not in cluster.keys


@pytest.mark.slow
def test_one_leads_and_others_can_see_the_leader(run: Run, cluster: LiveCluster) -> None:
    assert run("elect", "svc").exit_code == 3
    with Client(*cluster.endpoints) as kv, kv.elect("svc", "me"):
        assert run("elect", "svc").stdout == "me\n"
        shown = json.loads(run("elect", "svc", "-o", "json").stdout)
        assert shown["value"] == "me"
        assert run("elect", "svc", "--observe", "--timeout", "0.3s").stdout == "me\n"
        assert start(cluster, "elect", "svc", "you", "--wait", "0", "--", "true").wait(30) == 4
    led = start(cluster, "elect", "svc", "you", "--", "sh", "-c", SHOW_FENCE)
    out, _ = led.communicate(timeout=30)
    assert out.startswith(b"svc ")
    assert run("elect", "svc", "me", "--observe").exit_code == 2


def test_a_lease_says_that_it_has_more_keys_than_are_shown(run: Run, monkeypatch) -> None:
    monkeypatch.setattr("kvstore.ports.http.leases.PAGE_ITEMS", 1)
    run("lease", "grant", "1h", "--id", "mine")
    for key, has_more in (("a", False), ("b", True)):
        run("put", key, "1", "--lease", "mine")
        assert ("more keys than the 1" in run("lease", "get", "mine").stderr) == has_more
