"""`kvctl import` of etcdctl's output, and backups of the keys that it makes."""

import json
from base64 import b64encode

import pytest

from kvstore.cli.keys import etcd_import
from tests.support.live_cluster import LiveCluster

PREFIX = b"_etcd/{etcd}/"


def dumped(key, value, revision, **more):
    fields = {"key": b64encode(key).decode(), "create_revision": 2, "mod_revision": revision, "version": 3}
    return fields | ({"value": b64encode(value).decode()} if value else {}) | more


def answer(*kvs, **more):
    header = {"cluster_id": 14841639068965178418, "member_id": 1, "revision": 9, "raft_term": 2}
    return {"header": header, **({"kvs": kvs, "count": len(kvs)} if kvs else {}), **more}


KVS = (dumped(b"a", b"1", 7), dumped(b"b\xff", b"", 5), dumped(b"lock", b"", 8, lease=7587891234567890123))
TEXT = json.dumps(answer(*KVS), separators=(",", ":")) + "\n"
PRETTY = json.dumps(answer(*KVS), indent=2, sort_keys=True).replace("\n", "\r\n")


def stored(cluster):
    """In the order of their revisions."""
    items = sorted(cluster.ask("GET", "/v1/kv?prefix=_etcd/")["items"], key=lambda item: item["revision"])
    assert len({item["revision"] for item in items}) == len(items)
    return [(item["key"].removeprefix(PREFIX), item["value"]) for item in items]


def test_keys_keep_their_order_and_leased_ones_are_named(run, cluster):
    done = run("import", "-o", "json", stdin=TEXT.encode())
    assert (done.exit_code, json.loads(done.stdout)) == (0, {"imported": 2, "refused": 0, "leased": 1})
    assert "1 key(s) with a lease, which their programs must put again: lock" in done.stderr
    assert stored(cluster) == [(b"b\xff", b""), (b"a", b"1")]
    exported = run("export")
    assert (exported.stdout, "the etcd port's keys are not exported" in exported.stderr) == ("", True)
    assert len(run("export", "_etcd/").stdout.splitlines()) == 2


def test_it_is_read_as_people_save_it(run, cluster):
    forms = [
        PRETTY.encode(),
        f"\n{PRETTY}".encode("utf-8-sig"),
        TEXT.encode("utf-16"),
        PRETTY.encode("utf-16"),
        PRETTY.encode("utf-16-be"),
        TEXT.replace("7587891234567890123", "7.58789123456789e+18").encode(),
        TEXT.replace('"mod_revision":7', '"mod_revision":"7"').encode(),
        "".join(json.dumps(answer(*kvs)) + "\n" for kvs in (KVS[:1], (), KVS[1:2], KVS[2:])).encode(),
    ]
    for form in forms:
        done = run("import", "-o", "json", stdin=form)
        assert json.loads(done.stdout) == {"imported": 2, "refused": 0, "leased": 1}, form
        assert stored(cluster) == [(b"b\xff", b""), (b"a", b"1")]


def test_a_wrong_input_is_refused_as_a_whole(run, cluster):
    wrong = {
        "incomplete or not JSON": TEXT[:-20],
        "--keys-only": json.dumps(answer(dumped(b"a", b"", 2), dumped(b"b", b"", 3))),
        "--count-only": json.dumps(answer(count=3)),
        "$.kvs[1].key": json.dumps(answer(KVS[0], {"key": "not base64!"})),
        "unknown field `members`": json.dumps(answer(members=[])),
    }
    for cause, text in wrong.items():
        done = run("import", stdin=text.encode())
        assert (done.exit_code, cause in done.stderr) == (1, True), done.stderr
    assert run("import", "--from-line", "2", stdin=TEXT.encode()).exit_code == 2
    assert stored(cluster) == []


@pytest.mark.slow
def test_a_refused_key_and_a_limit_are_reported(run, cluster):
    kvs = [dumped(b"k%03d" % number, b"v", number) for number in range(300)]
    kvs[7] = dumped(b"large", bytes(1536 << 10), 7)
    kvs[20] = dumped(b"x" * 5000, b"v", 20)
    done = run("import", stdin=json.dumps(answer(*kvs, more=True)).encode())
    assert done.exit_code == 1
    for text in (
        "key large: ",
        "etcd.request_bytes_max",
        "key_bytes_max",
        "--limit",
        "2 key(s) were refused",
    ):
        assert text in done.stderr
    assert cluster.ask("GET", "/v1/kv?prefix=_etcd/&count_only=1")["count"] == 298


@pytest.mark.slow
def test_imported_keys_are_backed_up_and_restored(run, cluster, tmp_path):
    run("import", stdin=TEXT.encode())
    assert run("backup", "create", str(tmp_path)).exit_code == 0
    with LiveCluster() as new:
        for _ in range(2):
            done = run("backup", "restore", str(tmp_path), "--endpoints", new.endpoints[0])
            assert done.exit_code == 0, done.stderr
        assert "still matches" in done.stderr
        target = "/v1/kv?prefix=_etcd/"
        assert new.ask("GET", target)["items"] == cluster.ask("GET", target)["items"]


def test_another_output_of_etcdctl_is_told_the_right_one(run, cluster):
    for wrong in (b"app/color\nblue\n", bytes(16) + b"\xed\xda\x0c\xed\n"):
        done = run("import", stdin=wrong)
        assert done.exit_code == 1
        assert "etcdctl get --prefix '' -w json" in done.stderr.splitlines()[-1]
    assert "etcdctl" not in run("import", stdin=b'{"key": "a", "value": "1"}\nblue\n').stderr


def test_the_files_of_other_stores_get_one_message(run, cluster):
    starts = {
        b"\x1f\x8b\x08": "gzip",
        b"REDIS0010\xfa": "an RDB file",
        b"*2\r\n$6\r\nSELECT\r\n": "an append-only file",
        bytes(8) + b"\x04" + bytes(7) + b"\xed\xda\x0c\xed": "a snapshot of etcd",
    }
    for start, name in starts.items():
        done = run("import", stdin=start + b"\xff\n" * 5000)
        message, _next_step = done.stderr.splitlines()
        assert (done.exit_code, name in message) == (1, True)


def test_revisions_go_on_above_those_of_the_source_up_to_a_bound(run, cluster):
    def import_at(revision):
        done = run("import", stdin=json.dumps(answer(KVS[0], header={"revision": revision})).encode())
        return done.exit_code, cluster.ask("GET", "/v1/kv?prefix=_etcd/")["items"][0]["revision"]

    results = [import_at(each) for each in (5_000_000, 9, 1 << 53, 1 << 70)]
    assert results == [(0, 5_000_002), (0, 5_000_003), (1, 5_000_003), (1, 5_000_003)]


def test_keys_that_the_source_no_longer_has_are_named_and_deleted_on_request(run, cluster):
    jobs = [dumped(b"job/%03d" % number, b"v", 3) for number in range(etcd_import.KEYS_AT_ONCE + 1)]
    run("import", stdin=json.dumps(answer(*jobs)).encode())
    assert run("import", "--prune", "--yes", stdin=json.dumps(answer(more=True)).encode()).exit_code == 2
    for options, exit_code, named_count in (([], 0, 20), (["--prune"], 2, 251), (["--prune", "-y"], 0, 251)):
        done = run("import", *options, stdin=TEXT.encode())
        assert (done.exit_code, done.stderr.count("key job/")) == (exit_code, named_count), done.stderr
    assert stored(cluster) == [(b"b\xff", b""), (b"a", b"1")]


def test_nothing_is_pruned_if_more_keys_would_go_than_allowed(run, cluster):
    run("import", stdin=json.dumps(answer(dumped(b"x", b"v", 3), dumped(b"y", b"v", 3))).encode())
    assert run("import", "--max-deletes", "2", stdin=TEXT.encode()).exit_code == 2
    for most, exit_code, key_count in (("0", 1, 4), ("1", 1, 4), ("2", 0, 2)):
        done = run("import", "--prune", "-y", "--max-deletes", most, stdin=TEXT.encode())
        assert (done.exit_code, len(stored(cluster))) == (exit_code, key_count), done.stderr


def test_a_key_that_is_written_during_the_prompt_is_not_pruned(run, cluster, monkeypatch):
    def write(_what):
        cluster.ask("POST", "/v1/etcd/import", {"items": [["am9i", "dg=="]]})

    write("")
    monkeypatch.setattr("kvstore.cli.keys.comparison._confirm", write)
    done = run("import", "--prune", stdin=TEXT.encode())
    assert (done.exit_code, "written meanwhile" in done.stderr) == (1, True), done.stderr
    assert (b"job", b"v") in stored(cluster)


def test_large_values_are_pruned_in_parts(run, cluster, monkeypatch):
    run("import", stdin=json.dumps(answer(*(dumped(b"%d" % n, bytes(400), n) for n in range(3)))).encode())
    monkeypatch.setattr("kvstore.store.etcd.evaluation.VISITED_BYTES_MAX", 1000)
    done = run("import", "--prune", "--yes", stdin=TEXT.encode())
    assert (done.exit_code, len(stored(cluster))) == (0, 2), done.stderr


def test_a_single_key_without_a_value_needs_an_explicit_empty_one(run, cluster):
    refused = run("import", stdin=json.dumps(answer(KVS[1])).encode())
    assert (refused.exit_code, "--keys-only" in refused.stderr, stored(cluster)) == (1, True, [])
    assert run("import", stdin=json.dumps(answer(KVS[1] | {"value": ""})).encode()).exit_code == 0
    assert stored(cluster) == [(b"b\xff", b"")]


@pytest.mark.parametrize("more", [True, False])
def test_a_limit_or_filter_in_any_output_forbids_pruning(run, cluster, more):
    text = json.dumps(answer(KVS[0], more=more, count=2)) + json.dumps(answer(KVS[1]))
    done = run("import", "--prune", "--yes", stdin=text.encode())
    assert (done.exit_code, "--limit" in done.stderr, stored(cluster)) == (2, True, [])


def test_a_filtered_output_is_imported_with_a_warning(run, cluster):
    done = run("import", stdin=json.dumps(answer(KVS[0], count=2)).encode())
    assert (done.exit_code, "a filter" in done.stderr, stored(cluster)) == (0, True, [(b"a", b"1")])


def test_only_pruning_needs_a_writable_directory(run, cluster, monkeypatch, tmp_path):
    run("import", stdin=json.dumps(answer(dumped(b"surplus", b"v", 3))).encode())
    with monkeypatch.context() as patches:
        patches.setattr("kvstore.cli.keys.comparison._SPOOL_BYTES", 1)
        patches.setattr("tempfile.tempdir", str(tmp_path / "missing"))
        for options, exit_code, text in (([], 0, "key surplus"), (["--prune", "--yes"], 1, "set TMPDIR")):
            done = run("import", *options, stdin=TEXT.encode())
            assert (done.exit_code, text in done.stderr, len(stored(cluster))) == (exit_code, True, 3)


def test_a_key_that_is_missing_or_wrong_at_the_end_fails_the_import(run, cluster, monkeypatch):
    post = etcd_import._post
    monkeypatch.setattr(etcd_import, "_post", lambda driver, **_: post(driver, items=[(b"a", b"other")]))
    done = run("import", "-o", "json", stdin=TEXT.encode())
    assert (done.exit_code, json.loads(done.stdout)["missed"]) == (1, 2)
    assert "key a: its value differs" in done.stderr


@pytest.mark.parametrize(
    ("grants", "exit_code", "said"),
    [
        (["etcd-write a", "etcd-read a"], 5, "fences could fall; nothing was imported"),
        (["etcd-write", "etcd-read a"], 0, ""),
        (["etcd-write"], 0, "not compared"),
    ],
)
def test_only_a_user_who_may_raise_the_revision_can_import(
    run, cluster, monkeypatch, grants, exit_code, said
):
    run("role", "set", "mover", *grants)
    token = run("user", "add", "mover", "--role", "mover").stdout.strip()
    admin_token = run("auth", "enable").stdout.strip()
    monkeypatch.setenv("KVCTL_TOKEN", token)
    done = run("import", stdin=json.dumps(answer(KVS[0])).encode())
    assert done.exit_code == exit_code, done.stderr
    assert said in done.stderr if said else not done.stderr
    monkeypatch.setenv("KVCTL_TOKEN", admin_token)
    assert run("get", f"{PREFIX.decode()}a").stdout == ("" if exit_code else "1")
