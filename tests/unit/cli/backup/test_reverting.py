"""`backup restore --prefix`."""

import json
import time
from datetime import datetime, timedelta

import pytest

from kvstore.backup import clocks
from kvstore.backup.full import copying
from kvstore.backup.undo import reverting
from kvstore.base.config.settings import Limits
from kvstore.client import Client
from tests.support.live_cluster import problem
from tests.unit.cli.conftest import cluster_of


@pytest.fixture
def kv(cluster):
    with Client(*cluster.endpoints) as client:
        yield client


@pytest.fixture
def backup(run, kv, tmp_path):
    """Since the backup, one key was deleted, one changed and one created."""
    for key in ("u/gone", "u/changed", "u/same", "other"):
        kv.put(key, "then", content_type="a/b")
    assert run("backup", "create", str(tmp_path)).exit_code == 0
    kv.delete("u/gone")
    for key in ("u/changed", "u/new", "other"):
        kv.put(key, "now")
    return str(tmp_path)


def values(kv):
    return {item.key.decode(): item.text for item in kv.scan()}


def revert(run, backup, *more, prefix="u/"):
    return run("backup", "restore", backup, "--prefix", prefix, "-o", "json", *more)


def counts(done):
    return {kind: count for kind, count in json.loads(done.stdout).items() if count and kind != "moment"}


def test_without_yes_it_only_shows_what_it_would_change(run, kv, backup):
    before, shown = values(kv), revert(run, backup)
    assert (shown.exit_code, values(kv)) == (2, before)
    for line in ("1  missing now, to be created: u/gone", "overwritten: u/changed", "deletes them): u/new"):
        assert line in shown.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    ("more", "expected"),
    [
        ((), {"u/changed": "then", "u/new": "now"}),
        (("--only-missing",), {"u/changed": "now", "u/new": "now"}),
        (("--delete-new",), {"u/changed": "then"}),
    ],
)
def test_only_the_prefix_is_set_back_and_a_second_run_writes_nothing(run, kv, backup, more, expected):
    assert revert(run, backup, "--yes", *more).exit_code == 0
    assert values(kv) == {"other": "now", "u/gone": "then", "u/same": "then"} | expected
    assert kv.get("u/gone").content_type == "a/b"
    again = revert(run, backup, *more)
    assert (again.exit_code, "nothing to write" in again.stderr) == (0, True)


def test_keys_that_change_after_the_preview_are_left_alone(run, kv, backup, monkeypatch):
    raced = ("u/gone", "u/changed", "u/new")
    monkeypatch.setattr(
        "kvstore.cli.backup.prefix._confirm", lambda count: [kv.put(key, "later") for key in raced]
    )
    done = revert(run, backup, "--delete-new")
    assert (done.exit_code, counts(done)) == (4, {"raced": 3, "same": 1})
    assert [values(kv)[key] for key in raced] == ["later"] * 3


def test_an_interrupted_run_is_finished_by_the_next(run, kv, cluster, backup, monkeypatch):
    monkeypatch.setattr(reverting, "BATCH_KEYS", 1)
    cluster.before = lambda seen: problem(403, "denied") if b"u/gone" in seen.body else None
    assert revert(run, backup, "--yes").exit_code == 5
    cluster.before = lambda seen: None
    assert counts(revert(run, backup, "--yes")) == {"created": 1, "same": 2, "keep_new": 1}


@pytest.mark.slow
def test_a_full_quota_holds_up_no_other_key_and_deletions_make_room_first(run, kv, backup, monkeypatch):
    monkeypatch.setattr("kvstore.node.meta.access.IN_FORCE_S", 0.06)
    run("quota", "set", "u", "--prefix", "u/", "--keys", "3")
    done = revert(run, backup, "--yes")
    assert "1  not restored: a quota is full: u/gone" in done.stderr
    assert (done.exit_code, counts(done)) == (
        7,
        {"overwritten": 1, "same": 1, "keep_new": 1, "over_quota": 1},
    )
    assert counts(revert(run, backup, "--yes", "--delete-new")) == {"created": 1, "deleted": 1, "same": 2}


def test_a_restored_key_does_not_end_early(run, kv, tmp_path, monkeypatch):
    class LateInItsSecond(datetime):
        @classmethod
        def now(cls, zone):
            time.sleep((0.9 - datetime.now(zone).microsecond / 1e6) % 1)
            return datetime.now(zone)

    deadline_s = time.monotonic() + 1000
    kv.put("u/timed", "v", ttl=1000)
    monkeypatch.setattr(copying, "datetime", LateInItsSecond)
    run("backup", "create", str(tmp_path))
    kv.delete("u/timed")
    revert(run, str(tmp_path), "--yes")
    assert kv.get("u/timed").ttl_s + time.monotonic() >= deadline_s


def test_deadlines_and_leases_are_the_original_ones(run, kv, tmp_path, monkeypatch):
    for lease in ("alive", "ended"):
        run("lease", "grant", "1h", "--id", lease)
        kv.put(f"u/{lease}", "v", lease=lease)
    kv.put("u/long", "v", ttl=1000)
    kv.put("u/short", "v", ttl=100)
    run("backup", "create", str(tmp_path))
    kv.delete_range("u/")
    kv.revoke("ended")
    now_s = reverting._now_s
    monkeypatch.setattr(reverting, "_now_s", lambda: now_s() + 500)
    assert counts(revert(run, str(tmp_path), "--yes")) == {"created": 2, "expired": 1, "lease_ended": 1}
    assert (kv.get("u/alive").lease, 0 < kv.get("u/long").ttl_s <= 501) == ("alive", True)


@cluster_of(1, limits=Limits(ttl_ms_min=3_600_000))
def test_a_time_to_live_that_the_cluster_refuses_stops_no_other_key(run, kv, tmp_path, monkeypatch):
    kv.put("u/long", "v", ttl=9000)
    kv.put("u/short", "v", ttl=3600)
    run("backup", "create", str(tmp_path))
    kv.delete_range("u/")
    now_s = reverting._now_s
    monkeypatch.setattr(reverting, "_now_s", lambda: now_s() + 500)
    done = revert(run, str(tmp_path), "--yes")
    assert (done.exit_code, values(kv), "limits: u/short" in done.stderr) == (7, {"u/long": "v"}, True)


def test_a_key_that_differs_in_anything_but_its_value_is_set_back(run, kv, tmp_path, monkeypatch):
    monkeypatch.setattr(reverting, "DEADLINE_SLACK_S", 600)
    run("lease", "grant", "1h", "--id", "w")
    changes = [{"ttl": 3000}, {"ttl": 90_000}, {}, {"lease": "w"}, {"ttl": 50_000, "content_type": "a/b"}]
    for number in range(6):
        kv.put(f"u/{number}", "v", ttl=50_000)
    run("backup", "create", str(tmp_path))
    for number, change in enumerate(changes):
        kv.put(f"u/{number}", "v", **change)
    assert counts(revert(run, str(tmp_path), "--yes")) == {"overwritten": 5, "same": 1}
    assert all(49_000 < item.ttl_s < 51_000 for item in kv.scan(with_ttl=True))
    assert counts(revert(run, str(tmp_path), "--yes")) == {"same": 6}


def test_reserved_keys_are_named_and_never_written(run, kv, cluster, tmp_path):
    cluster.put_policy("p", {"by": "user", "rate": "1/hour"})
    run("backup", "create", str(tmp_path))
    assert counts(revert(run, str(tmp_path), "--yes", "--delete-new", prefix="_")) == {"reserved": 1}
    assert "cannot write keys below _redis/" in revert(run, str(tmp_path), prefix="_redis/{db0}/").stderr


def test_a_users_key_below_a_reserved_prefix_is_set_back(run, kv, tmp_path):
    keys = ("_etcd/mine", "_kvstore/queues/mine", "_redis/mine")
    for key in keys:
        kv.put(key, "then")
    run("backup", "create", str(tmp_path))
    assert kv.delete_range("_") == 3
    assert revert(run, str(tmp_path), "--yes", prefix="_").exit_code == 0
    assert values(kv) == dict.fromkeys(keys, "then")


def test_a_damaged_stream_writes_nothing(run, kv, backup):
    stream = run("backup", "create", "-").stdout_bytes
    kv.delete_range("u/")
    arguments = ("backup", "restore", "-", "--prefix", "u/", "--yes")
    assert (run(*arguments, stdin=stream[:-1]).exit_code, kv.count(prefix="u/")) == (7, 0)
    assert (run(*arguments, stdin=stream).exit_code, kv.count(prefix="u/")) == (0, 3)


@pytest.mark.slow
def test_misuse_is_refused(run, backup):
    assert revert(run, backup, prefix="typo/").exit_code == 3
    assert revert(run, backup, "--only-missing", "--delete-new").exit_code == 2
    assert "this is a single backup" in revert(run, backup, "--at", "1m ago").stderr
    assert run("backup", "restore", backup, "--delete-new").exit_code == 2
    assert run("backup", "restore", "--abort", "--prefix", "u/").exit_code == 2


def test_an_empty_prefix_is_never_confirmed_in_advance(run, kv, backup):
    before, refused = values(kv), revert(run, backup, "--yes", prefix="")
    assert (refused.exit_code, values(kv)) == (2, before)
    assert "repeat with --yes" not in revert(run, backup, prefix="").stderr


def test_a_prefix_without_keys_names_the_options_for_the_ports(run, backup):
    assert "give --etcd or --redis N" in revert(run, backup, prefix="/registry/").stderr


@pytest.mark.parametrize(("creator_days", "restorer_days"), [(-1, 0), (0, 1), (1, -1)])
def test_deadlines_go_by_the_clusters_clock(run, kv, tmp_path, monkeypatch, creator_days, restorer_days):
    class Wrong(datetime):
        @classmethod
        def now(cls, zone):
            return datetime.now(zone) + timedelta(days)

    for module in (clocks, copying, reverting):
        monkeypatch.setattr(module, "datetime", Wrong)
    kv.put("u/timed", "v", ttl=3600)
    days = creator_days
    assert ("clock is about" in run("backup", "create", str(tmp_path)).stderr) == bool(days)
    kv.delete("u/timed")
    days = restorer_days
    assert counts(revert(run, str(tmp_path), "--yes")) == {"created": 1}
    assert round(kv.get("u/timed").ttl_s / 3600) == 1


@pytest.mark.parametrize("has_key", [True, False])
def test_the_queues_below_the_prefix_are_named_and_the_restore_is_no_success(run, kv, tmp_path, has_key):
    tenant = kv.namespace("t/{a}/")
    if has_key:
        tenant.put("plan", "pro")
    tenant.queue("exports").put_many(list("abc"))
    kv.queue("t/other").put("d")
    kv.put("u/key", "")
    run("backup", "create", str(tmp_path))
    tenant.delete_range("")
    tenant.queue("exports").delete()
    named = "the queue t/{a}/exports had 3 item(s) then, and is not restored"
    assert named in revert(run, str(tmp_path), prefix="t/{a}/").stderr
    done = revert(run, str(tmp_path), "--yes", prefix="t/{a}/")
    assert (done.exit_code, counts(done)["queues_not_restored"]) == (7, ["t/{a}/exports"])
    assert named in done.stderr
    assert "Done:" not in done.stderr
    assert (tenant.get("plan") is not None) == has_key
    assert revert(run, str(tmp_path), "--yes").exit_code == 0


def test_a_revoked_token_of_the_gateway_stays_revoked(run, kv, tmp_path):
    for _ in "12":
        assert run("gateway", "token", "create", "--routes", "/*").exit_code == 0
    revoked, lost = (item.key for item in kv.scan(prefix="_gateway/tokens/"))
    assert run("backup", "create", str(tmp_path)).exit_code == 0
    assert run("gateway", "token", "revoke", revoked.decode().rpartition("/")[2][:16]).exit_code == 0
    kv.delete(lost)
    done = revert(run, str(tmp_path), "--yes", prefix="_gateway/")
    assert (done.exit_code, counts(done)["revoked"]) == (0, 1)
    assert [item.key for item in kv.scan(prefix="_gateway/tokens/")] == [lost]
