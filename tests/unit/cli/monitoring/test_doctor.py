"""kvctl doctor: the conditions under which each check fails, and the command itself."""

import json
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from kvstore.backup.full.files import read_manifest
from kvstore.backup_format.manifest import encode
from kvstore.base.config import parse_config
from kvstore.base.config.agreement import common_settings
from kvstore.cli.monitoring import doctor, protection
from kvstore.service.diagnosis import checks as checkup
from kvstore.service.diagnosis.checks import FAILED, OK, WARNING, Finding
from kvstore.service.diagnosis.samples import ClusterSample, Metrics, NodeScrape, quantile
from tests.support.live_cluster import Answer, LiveCluster
from tests.support.status import node_row, sample_of
from tests.unit.cli.conftest import Run, cluster_of

HEALTHY = """
kv_disk_free_bytes 5e10
kv_event_loop_lag_seconds 0.01
process_open_fds 100
process_max_fds 1000
"""
WAITS = "the split of shard 0 waits for "
RESERVED = node_row({"id": "n3", "up": False, "state": "joining"})


def sync_buckets(quick: int, slow: int) -> str:
    name = "kv_wal_fsync_duration_seconds"
    rows = (("0.01", quick), ("0.2", quick + slow), ("+Inf", quick + slow))
    return f"# TYPE {name} histogram\n" + "".join(f'{name}_bucket{{le="{le}"}} {n}\n' for le, n in rows)


def lag(entries: int) -> str:
    return f'kv_raft_replication_lag_entries{{shard="0",peer="n2"}} {entries}\n'


def survey(
    more: str = "",
    *,
    nodes: dict[str, Any] | None = None,
    role: str = "follower",
    clock_s: float = 0.0,
    n2: NodeScrape | None = None,
    **cluster: Any,
) -> ClusterSample:
    rows = [
        {"id": name, "up": True, "release": "0.11.0"} | (nodes or {}).get(name, {}) for name in ("n1", "n2")
    ]
    replicas = [{"node": "n1", "role": "leader"}, {"node": "n2", "role": role}]
    scrapes = {
        "n1": NodeScrape(Metrics.parse(HEALTHY + more)),
        "n2": n2 or NodeScrape(Metrics.parse(HEALTHY), clock_s=clock_s),
    }
    return sample_of(0.0, cluster, rows, [{"id": 0, "leader": "n1", "replicas": replicas}], scrapes)


def trouble(name: str, *codes: str, detail: str = "it is so") -> dict[str, Any]:
    return {"troubles": [{"node": "n2", "name": name, "detail": detail, "codes": list(codes)}]}


def findings(before: ClusterSample, now: ClusterSample) -> dict[str, Finding]:
    return {each.check: each for each in checkup.examine(before, now)}


def at(host: str, more: str = "") -> ClusterSample:
    """n1 is on loopback, and the peer port of n2 at `host`."""
    local = {"client": "localhost:7401", "peer": "[::1]:7501"}
    return survey(more, nodes={"n1": local, "n2": local | {"peer": f"{host}:7501"}})


@pytest.mark.parametrize(
    ("host", "mode", "state"),
    [("db2", "on", OK), ("db2", "observe", WARNING), ("10.0.0.2", "off", WARNING), ("127.0.0.2", "off", OK)],
)
def test_a_cluster_beyond_loopback_needs_authentication(host: str, mode: str, state: str) -> None:
    assert protection.authentication(at(host), mode).state == state


@pytest.mark.parametrize(
    ("host", "reader", "lag_s", "state"),
    [("db2", "archive-1", 1, OK), ("db2", "archive-1", 99, WARNING), ("db2", "mirror-1", 1, WARNING),
     ("db2", "", 0, WARNING), ("127.0.0.1", "", 0, OK)],
)  # fmt: skip
def test_a_cluster_beyond_loopback_needs_an_archiver(host: str, reader: str, lag_s: int, state: str) -> None:
    series = f'kv_change_reader_lag_seconds{{reader="{reader}"}} {lag_s}\n' if reader else ""
    assert protection.backup(at(host, series)).state == state


def test_nothing_is_asked_of_shards_without_a_leader() -> None:
    now = survey(shards_without_leader=[0], meta_leader=None)
    found = [*doctor._stored(None, now), doctor._authentication(None, now)]
    assert [each[:2] for each in found] == [
        (name, WARNING) for name in ("patterns", "experiments", "schedules", "authentication")
    ]
    assert all("no leader" in each.found for each in found)


def test_a_node_that_lacks_a_port_of_the_others_is_a_warning() -> None:
    def ports(**nodes: Any) -> Finding | None:
        return findings(survey(), survey(nodes=nodes)).get("ports")

    both = {"resp": "a:6379", "etcd": "a:2379"}
    assert ports() is None
    assert ports(n1=both, n2=both)[1:3] == (OK, "all nodes serve Redis and etcd")
    assert ports(n1=both, n2={"etcd": "b:2379"})[1:3] == (WARNING, "no Redis port on n2")
    assert ports(n1=both, n2={"state": "joining"}).state == OK


def test_history_that_is_dropped_early_is_a_warning() -> None:
    assert "history" not in findings(survey(), survey())
    finding = findings(survey(), survey('kv_history_lowered_bytes{shard="0"} 2e8\n'))["history"]
    assert (finding.state, "shard 0 keeps 200 MB" in finding.found) == (WARNING, True)


@pytest.mark.parametrize(("is_gaining", "state"), [(True, OK), (False, WARNING)])
def test_a_running_node_that_does_not_catch_up_is_a_warning(is_gaining, state):
    behind = [{"node": "n2", "bytes": 52_300_000, "gaining": is_gaining}]
    finding = findings(survey(), survey(behind=behind))["catching up"]
    assert (finding.state, "n2 lacks 52.3 MB" in finding.found) == (state, True)
    assert "catching up" not in findings(survey(), survey(behind=behind, nodes={"n2": {"up": False}}))


def agreed(*hours: int, compares: int = 1) -> ClusterSample:
    settings = f"kv_scrub_interval_seconds 86400\nkv_scrub_compares {compares}\n"
    n1, n2 = (f'{settings}kv_scrub_agreement_age_seconds{{shard="0"}} {3600 * each}\n' for each in hours)
    return survey(n1, n2=NodeScrape(Metrics.parse(HEALTHY + n2)))


def uncompared(hours: int, on_n2: str = 'kv_scrub_uncompared_seconds{shard="0"} 1\n') -> ClusterSample:
    settings = "kv_scrub_interval_seconds 86400\nkv_scrub_compares 1\n"
    n1 = f'{settings}kv_scrub_uncompared_seconds{{shard="0"}} {3600 * hours}\n'
    return survey(n1, n2=NodeScrape(Metrics.parse(HEALTHY + settings + on_n2)))


def is_unchecked(finding: Finding) -> bool:
    return finding.found.startswith("not checked")


@pytest.mark.parametrize(
    ("now", "state", "found"),
    [
        (survey("kv_scrub_interval_seconds 86400\nkv_scrub_age_seconds 7200\n"), OK, "2.0 h"),
        (survey("kv_scrub_interval_seconds 86400\nkv_scrub_age_seconds 360000\n"), WARNING, "n1 for 100.0 h"),
        (survey("kv_scrub_interval_seconds 0\nkv_scrub_age_seconds 360000\n"), OK, "no node scrubs"),
        (survey(), OK, "1 shard(s) not yet compared"),
        (uncompared(30), OK, "not yet compared in full, for up to 30.0 h"),
        (uncompared(100), WARNING, "not yet compared in full, for up to 100.0 h (shard 0)"),
        (uncompared(100, 'kv_scrub_agreement_age_seconds{shard="0"} 7200\n'), OK, "2.0 h ago"),
        (agreed(2, 100), OK, "replicas last agreed up to 2.0 h ago"),
        (agreed(100, 100), WARNING, "100.0 h ago (shard 0)"),
        (agreed(100, 100, compares=0), OK, "100.0 h ago"),
        (
            survey("# TYPE kv_tablet_damage_found_total counter\nkv_tablet_damage_found_total 1\n"),
            WARNING,
            "n1",
        ),
        (survey(**trouble("damaged_tablets")), FAILED, "n2: it is so"),
    ],
)
def test_damage_and_the_age_of_scrubs_are_shown(now: ClusterSample, state: str, found: str) -> None:
    finding = findings(now, now)["scrubs"]
    assert (finding.state, found in finding.found) == (state, True)


def test_a_split_that_copies_is_shown_and_is_no_problem() -> None:
    now = survey(shards=5, shards_wanted=8, splitting=[0, 1], waiting=[WAITS + "the copy on n2"])
    assert findings(now, now)["splits"] == (
        "splits",
        OK,
        f"5 of 8 shards, 2 splitting; {WAITS}the copy on n2",
        "",
    )


@pytest.mark.parametrize(
    ("wait", "cause"),
    [
        ({"code": "nodes", "nodes": ["n2"]}, {"nodes": {"n2": {"up": False}}}),
        ({"code": "nodes", "nodes": ["n2"]}, trouble("disk_space")),
        ({"code": "leader"}, {"shards_without_leader": [0]}),
    ],
)
def test_a_split_that_waits_for_something_broken_is_stuck(
    wait: dict[str, Any], cause: dict[str, Any]
) -> None:
    now = survey(waiting=[WAITS + "it"], waiting_for=[wait], **cause)
    assert findings(now, now)["splits"][1:3] == (WARNING, f"stuck: {WAITS}it")


@pytest.mark.parametrize(
    ("wait", "codes", "verdict"),
    [
        ("backup", [], "held back"),
        ("nodes", ["copy-failed"], "stuck"),
        ("other", ["splits-stalled"], "no progress"),
    ],
)
def test_a_split_that_cannot_go_on_is_a_warning(wait: str, codes: list[str], verdict: str) -> None:
    now = survey(waiting=[WAITS + "it"], waiting_for=[{"code": wait}], **trouble("placement", *codes))
    found = findings(now, now)["splits"]
    assert (found.state, found.found.startswith(verdict)) == (WARNING, True)


@pytest.mark.parametrize(
    ("codes", "verdict", "step"),
    [
        ([], "writes go on", "kvctl cluster reclaim"),
        (["only-deletes"], "writes are refused", "kvctl cluster reclaim"),
        (["only-deletes", "no-space"], "writes are refused", "cannot delete"),
    ],
)
def test_the_advice_on_a_full_disk_fits_the_cluster(codes: list[str], verdict: str, step: str) -> None:
    now = survey(**trouble("disk_space", *codes))
    found = findings(now, now)["disk space"]
    assert (found.found.startswith(verdict), step in found.next) == (True, True)


@pytest.mark.parametrize(
    ("name", "code", "words"),
    [
        ("restored", "recovering", "shards are being recovered"),
        ("state_hash", "wrong", "its records are not those of a majority"),
        ("state_hash", "disputed", "no majority of the replicas agrees"),
        ("disk_space", "replicas-stuck", "the disk has run out"),
        ("disk_space", "only-deletes", "only deletes are accepted"),
        ("disk_space", "no-space", "nearly full (0 MiB free)"),
        ("log_disk", "no-space", "the disk is full"),
        ("placement", "copy-failed", "shard 0 cannot be copied to split"),
        ("placement", "splits-stalled", "no split has advanced"),
        ("certificates", "invalid-certificate", "ca.crt is not valid yet"),
    ],
)
def test_advice_follows_the_code_and_not_the_words(name: str, code: str, words: str) -> None:
    def advice(detail: str, *codes: str) -> list[tuple[str, ...]]:
        now = survey(**trouble(name, *codes, detail=detail))
        return [
            (each.state, each.found.replace(detail, ""), each.next) for each in findings(now, now).values()
        ]

    assert advice("reworded", code, "of-a-later-release") == advice(words, code)
    assert advice(words, code) != advice(words) == advice("reworded")


@pytest.mark.parametrize(
    ("wait", "verdict"),
    [
        ({"code": "nodes", "nodes": ["n2"]}, "stuck"),
        ({"code": "leader"}, "stuck"),
        ({"code": "backup"}, "held back"),
    ],
)
def test_a_split_is_judged_by_its_code(wait: dict[str, Any], verdict: str) -> None:
    now = survey(waiting=["reworded"], waiting_for=[wait], shards_without_leader=[0], **trouble("disk_space"))
    assert findings(now, now)["splits"].found == f"{verdict}: reworded"


def test_a_log_that_waits_for_room_is_not_blamed_on_the_hardware() -> None:
    now = survey(**trouble("log_disk", "no-space"))
    assert findings(now, now)["syncs"].next == "see the check `disk space`"


@pytest.mark.parametrize("is_up", [True, False])
def test_the_advice_on_a_shard_without_a_leader_names_the_recovery(is_up: bool) -> None:
    now = survey(shards_without_leader=[0], nodes={"n2": {"up": is_up}})
    step = findings(now, now)["leaders"].next
    assert ("kvctl cluster recover" in step, "start the nodes" in step) == (True, not is_up)


def test_a_cluster_with_one_copy_and_three_members_is_told_the_command() -> None:
    small = survey(replication=1)
    assert findings(small, small)["copies"].next.startswith("take backups, or add nodes")
    grown = small._replace(nodes=[*small.nodes, node_row({"id": "n3"})])
    assert findings(grown, grown)["copies"].next == "kvctl cluster set --replication 3"


def test_replicas_on_a_node_that_is_down_are_not_counted_as_copies() -> None:
    now = survey(nodes={"n2": {"up": False}})
    found = findings(now, now)["copies"]
    assert (found.state, found.found.endswith("without n2")) == (WARNING, True)


def test_a_healthy_cluster_has_nothing_to_do() -> None:
    found = findings(survey(), survey())
    assert {each.state for each in found.values()} == {OK}
    assert {each.next for each in found.values()} == {""}


@pytest.mark.parametrize(
    ("check", "state", "message", "now"),
    [
        ("nodes", FAILED, "n2", survey(nodes={"n2": {"up": False}}, n2=NodeScrape(None, "refused"))),
        ("nodes", WARNING, "refused", survey(n2=NodeScrape(None, "refused"))),
        ("leaders", FAILED, "3", survey(shards_without_leader=[3])),
        ("nodes", WARNING, "not started yet: n3", survey()._replace(nodes=[*survey().nodes, RESERVED])),
        ("leaders", FAILED, "meta", survey(meta_leader=None)),
        ("leaders", WARNING, "it is so", survey(**trouble("leaders_known"))),
        ("serving", FAILED, "closed", survey(**trouble("restored"))),
        ("replicas", FAILED, "it is so", survey(**trouble("no_quarantine"))),
        ("copies", WARNING, "one copy", survey(replication=1)),
        ("copies", WARNING, "shard 0 has 2", survey(replication=3)),
        ("replicas", FAILED, "0 n2", survey(role="quarantined")),
        ("replicas", WARNING, "0 n2", survey(role="learner", replication=0)),
        ("put aside", WARNING, "it is so", survey(**trouble("put_aside"))),
        ("state hashes", FAILED, "it is so", survey(**trouble("state_hash"))),
        ("transactions", FAILED, "it is so", survey(**trouble("transactions"))),
        ("disk space", FAILED, "it is so", survey(**trouble("disk_space"))),
        ("disk space", WARNING, "n2 0.1 GB", survey(n2=NodeScrape(Metrics.parse("kv_disk_free_bytes 1e8")))),
        ("syncs", FAILED, "it is so", survey(**trouble("log_disk"))),
        ("processor", WARNING, "n2 300 ms",
         survey(n2=NodeScrape(Metrics.parse("kv_disk_free_bytes 5e10\nkv_event_loop_lag_seconds 0.3")))),
        ("open files", WARNING, "n2 900 of 1000",
         survey(n2=NodeScrape(Metrics.parse("kv_disk_free_bytes 5e10\n"
                                      "process_open_fds 900\nprocess_max_fds 1000")))),
        ("clocks", WARNING, "n2 is 60 s ahead of n1", survey(clock_s=60.0)),
        ("versions", WARNING, "0.10.0: n2", survey(nodes={"n2": {"release": "0.10.0"}})),
        ("versions", WARNING, "level 9", survey(feature_level=9, feature_levels={"n1": 10, "n2": 10})),
        ("certificates", WARNING, "n2: it is so", survey(**trouble("certificates"))),
        ("certificates", FAILED, "it is so", survey(**trouble("certificates", "invalid-certificate"))),
        ("settings", WARNING, "it is so", survey(**trouble("member"))),
        ("health", WARNING, "it is so", survey(**trouble("of a later release"))),
    ],
)  # fmt: skip
def test_what_is_wrong_is_reported_by_one_check(
    check: str, state: str, message: str, now: ClusterSample
) -> None:
    found = findings(survey(), now)
    assert {name for name, each in found.items() if each.state == state and not is_unchecked(each)} == {check}
    assert FAILED not in {each.state for name, each in found.items() if name != check}
    assert message in found[check].found
    assert found[check].next


@pytest.mark.parametrize(
    ("before", "now", "state"),
    [(5000, 6000, FAILED), (5000, 5000, FAILED), (6000, 5000, OK), (0, 5000, OK), (3, 4, OK)],
)
def test_a_replica_is_behind_if_it_does_not_catch_up(before: int, now: int, state: str) -> None:
    found = findings(survey(lag(before)), survey(lag(now)))["lag"]
    assert found.state == state
    assert ("n2" in found.found) == (state == FAILED)


@pytest.mark.parametrize(("delay_s", "state"), [(0.3, OK), (35, WARNING)])
def test_a_long_apply_delay_is_a_warning(delay_s: float, state: str) -> None:
    sample = survey(f'kv_apply_delay_seconds{{shard="0"}} {delay_s}\n')
    found = findings(sample, sample)["lag"]
    assert (found.state, "by 35 s" in found.found) == (state, state == WARNING)


def test_syncs_are_evaluated_by_recent_samples() -> None:
    slow_once = sync_buckets(100, 50)
    assert findings(survey(slow_once), survey(slow_once))["syncs"].state == OK
    assert findings(survey(slow_once), survey(sync_buckets(200, 50)))["syncs"].found == "p99 10 ms"
    worse = findings(survey(slow_once), survey(sync_buckets(110, 60)))["syncs"]
    assert (worse.state, worse.found) == (WARNING, "slow log syncs, p99: n1 200 ms")


@pytest.mark.parametrize(
    ("optimised", "state", "remark"),
    [("yes", OK, ", optimised"), ("unknown", OK, ""), ("no", WARNING, ", built without optimisation")],
)
def test_each_nodes_interpreter_is_named_and_only_one_known_to_be_slow_warns(optimised, state, remark):
    now = survey(f'kv_interpreter_info{{interpreter="CPython 3.14.2",optimised="{optimised}"}} 1\n')
    found = findings(survey(), now)["interpreter"]
    assert (found.state, found.found) == (
        state,
        f"CPython 3.14.2{remark}: n1; unknown: n2",
    )


@pytest.mark.parametrize(
    ("text", "state", "found"),
    [
        ("storage: {block_cache_bytes: 9}", OK, "the same on all nodes"),
        ("limits: {key_bytes_max: 9}", WARNING, "limits.key_bytes_max (the default on n1; 9 on n2)"),
        ("tls: {client: {certificate: a, key: secret}}", WARNING, "tls.client (false on n1; true on n2)"),
        (None, OK, "none differs, but only a few are known of n2"),
    ],
)
def test_settings_that_should_be_equal_are_compared(text: str | None, state: str, found: str) -> None:
    def scrape(more: str | None) -> NodeScrape:
        head = "cluster: c\nreplication: 1\nnodes: [{id: n1, client: 'a:1', peer: 'a:2'}]\n"
        settings = {} if more is None else common_settings(parse_config(head + more))
        return NodeScrape(
            Metrics(("kv_setting_info", {"setting": k, "value": v}, 1) for k, v in settings.items())
        )

    now = survey()._replace(scrapes={"n1": scrape(""), "n2": scrape(text)})
    assert findings(now, now)["settings"][1:3] == (state, found)


def test_a_quantile_of_nothing_is_none() -> None:
    same = Metrics.parse(sync_buckets(1, 1))
    assert quantile(0.99, "kv_wal_fsync_duration_seconds", same, same) is None
    assert quantile(0.99, "no_such", same, same) is None


def script_metrics(cluster: LiveCluster, text: str) -> None:
    """Fake the metrics of disks, files and the loop, because these nodes are not real processes."""
    cluster.before = lambda seen: Answer(200, raw=text.encode()) if seen.target == "/metrics" else None


@pytest.mark.slow
@cluster_of(3)
def test_doctor_prints_a_line_for_each_check(
    run: Run, cluster: LiveCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(doctor, "INTERVAL_S", 0.0)
    script_metrics(cluster, HEALTHY)
    done = run("doctor")
    assert done.exit_code == 0
    assert done.stdout.splitlines()[0].split() == ["ok", "nodes", "all", "3", "are", "up"]
    script_metrics(cluster, HEALTHY.replace("5e10", "1e8"))
    assert run("doctor").exit_code == 0, "a warning is no failure"


@pytest.mark.slow
def test_doctor_exits_7_if_a_check_fails(
    run: Run, cluster: LiveCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(doctor, "INTERVAL_S", 0.0)
    script_metrics(cluster, HEALTHY + lag(5000))
    done = run("doctor", "-o", "json")
    assert done.exit_code == 7
    failed = [each for each in json.loads(done.stdout)["checks"] if each["state"] == FAILED]
    assert [each["check"] for each in failed] == ["lag"]


def test_doctor_without_any_node_lists_the_endpoints_it_tried(run: Run, cluster: LiveCluster) -> None:
    cluster.stop()
    done = run("doctor")
    assert done.exit_code == 6
    assert cluster.endpoints[0] in done.stderr


@pytest.mark.slow
def test_doctor_knows_the_age_of_the_newest_backup(
    run: Run, cluster: LiveCluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(doctor, "INTERVAL_S", 0.0)
    script_metrics(cluster, HEALTHY)
    assert "no backup in" in run("doctor", "--backups", str(tmp_path)).stdout
    assert run("backup", "create", str(tmp_path / "monday")).exit_code == 0
    assert run("doctor", "--backups", str(tmp_path)).exit_code == 0
    assert run("doctor", "--backups", str(tmp_path / "monday")).exit_code == 0
    (tmp_path / "broken").mkdir()
    (tmp_path / "broken" / "manifest.json").write_text("{}")
    assert run("doctor", "--backups", str(tmp_path)).exit_code == 0
    created = datetime(2026, 1, 1, tzinfo=UTC)
    late = checkup.backup_age(created, created + timedelta(hours=3), 7200.0)
    assert (late.state, late.found) == (FAILED, "the newest backup was started 3.0 h ago")


def unchecked(now: ClusterSample) -> set[str]:
    return {name for name, each in findings(survey(), now).items() if is_unchecked(each)}


def test_no_check_passes_for_lack_of_answers() -> None:
    by_figures = {"scrubs", "lag", "disk space", "syncs", "processor", "open files", "clocks", "interpreter"}
    assert unchecked(survey(n2=NodeScrape(None, "refused"))) == by_figures
    silent = survey(feature_level=9, feature_levels={"n1": 9, "n2": None})
    assert unchecked(silent) >= {"serving", "replicas", "transactions", "versions", "settings", "health"}
    assert unchecked(survey(shards_without_leader=[0])) == {"replicas"}
    assert unchecked(survey()._replace(nodes=[*survey().nodes, RESERVED])) == set()
    assert findings(survey(), survey(nodes={"n2": {"up": False}}))["replicas"].state == WARNING


def test_lag_beside_slow_reads_is_blamed_on_the_disk() -> None:
    def reading(key_count: int) -> Any:
        metrics = f"kv_event_loop_lag_seconds 0.3\nkv_read_ahead_keys_total {key_count}"
        return survey(n2=NodeScrape(Metrics.parse(metrics)))

    assert "faster disk" in str(findings(reading(5), reading(9))["processor"])
    assert "more CPU" in str(findings(reading(5), reading(5))["processor"])


def test_doctor_looks_at_the_meta_shard(
    run: Run, cluster: LiveCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(doctor, "INTERVAL_S", 0.0)
    meta = cluster.ask("GET", "/v1/shards/meta")
    meta["replicas"].append({"node": "n3", "role": "quarantined"})
    cluster.before = lambda seen: Answer(200, meta) if seen.target == "/v1/shards/meta" else None
    done = run("doctor")
    assert done.exit_code == 7
    assert "kvctl shard rebuild meta n3" in done.stdout


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["gone", "cut", "foreign", "future"])
def test_doctor_fails_a_backup_that_would_not_bring_this_store_back(
    run: Run, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, fault: str
) -> None:
    monkeypatch.setattr(doctor, "INTERVAL_S", 0.0)
    directory = tmp_path / "monday"
    run("backup", "create", str(directory))
    if fault == "gone":
        (directory / "shard-1").unlink()
    elif fault == "cut":
        (directory / "shard-1").write_bytes(b"")
    else:
        changed = {"cluster_id": "other"} if fault == "foreign" else {"created": "2999-01-01T00:00:00+00:00"}
        (directory / "manifest.json").write_bytes(encode(replace(read_manifest(directory), **changed)))
    done = run("doctor", "--backups", str(tmp_path))
    assert (done.exit_code, done.stdout.splitlines()[-1].split()[:2]) == (7, [FAILED, "backup"])


def test_what_leaders_avoid_is_named() -> None:
    now = survey('kv_raft_leaders_avoid{reason="slow_disk",nodes="n2"} 1\n')
    assert findings(now, now)["scores"][1:3] == (WARNING, "leaders avoid the slow disk of n2")


def test_the_links_are_printed_as_a_matrix(run: Run, cluster: LiveCluster) -> None:
    links = 'kv_peer_link_up{peer="n8"} 0\nkv_peer_link_up{peer="n9"} 1\n'
    script_metrics(cluster, links + 'kv_peer_round_trip_min_seconds{peer="n9"} 0.04\n')
    assert run("doctor", "--links").stdout.splitlines()[1].endswith("no link  40.0 ms")
    rows = json.loads(run("doctor", "--links", "-o", "json").stdout)["links"]
    assert rows[0] == {"from": "n1", "to": "n8", "round_trip_ms": None}


def test_a_node_that_is_down_is_not_also_called_slow() -> None:
    found = findings(
        survey(lag(5000)), survey(lag(6000), nodes={"n2": {"up": False}}, n2=NodeScrape(None, "refused"))
    )
    assert [name for name, each in found.items() if each.state == FAILED] == ["nodes"]


def test_checksums_in_pure_python_give_a_warning():
    found = findings(survey(), survey("kv_interpreter_slow_checksums 1\n"))["interpreter"]
    assert (found.state, "google-crc32c" in found.next) == (WARNING, True)


def test_a_node_that_is_the_only_unreachable_one_is_checked_and_named() -> None:
    sample = survey(n2=NodeScrape(Metrics.parse(HEALTHY), "refused"))
    found = findings(sample, sample)
    assert (found["nodes"].state, found["clocks"].state) == (WARNING, OK)
    assert "n2 (refused)" in found["nodes"].found
