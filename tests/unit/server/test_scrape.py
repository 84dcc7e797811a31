"""The metrics that a scrape returns after a node has served requests."""

import json
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace
from prometheus_client.parser import text_string_to_metric_families

from kvstore.base.http.server import HttpServer
from kvstore.base.runtime import metrics as metrics_module
from kvstore.base.runtime.gc_pauses import GcPauses
from kvstore.base.runtime.measures import Histogram
from kvstore.base.runtime.metrics import Number
from kvstore.base.tls.dates import Dates, Period
from kvstore.node.peers.links import LinkCounters
from kvstore.node.telemetry import queues
from kvstore.server.certificates import NodeCertificates
from kvstore.server.scrape import scraper
from kvstore.types import NodeId
from tests.sim.stages.script import N1, N2, N3, Script
from tests.sim.stages.split_stages import holding, seal
from tests.support.api_node import ApiNode, Reply


class Watched(Number):
    """Distinguishes a measure that was set to 0 from a measure that was never set."""

    __slots__ = ("_value", "is_fed")

    def __init__(self) -> None:
        self._value: float = 0
        self.is_fed = False

    @property
    def value(self) -> float:
        return self._value

    @value.setter
    def value(self, value: float) -> None:
        self._value, self.is_fed = value, True


def is_fed(cell: Number | Histogram) -> bool:
    return cell.count > 0 if isinstance(cell, Histogram) else getattr(cell, "is_fed", False)


@pytest.fixture
def script(monkeypatch: pytest.MonkeyPatch) -> Script:
    monkeypatch.setattr(metrics_module, "Number", Watched)
    script = Script(shards=2)
    script.start()
    script.run(1.0)
    for process in script.cluster.processes.values():
        links: Any = SimpleNamespace(counters=LinkCounters(), refused_handshakes=0)
        metrics = process.api.metrics
        http = HttpServer(process.api.handle)
        dates = Dates((Period("n1.crt", 0.0, 77.0),))
        certificate: Any = SimpleNamespace(shown=SimpleNamespace(dates=dates), warning=lambda now: "")
        certificates, pauses = NodeCertificates(certificate, None, lambda: 0.0), GcPauses(process.runtime.now)
        process.node.resources.process.certificate_warning = certificates.warning
        metrics.on_scrape(scraper(metrics, process.node, links, http, pauses, certificates, {}))
    return script


def scraped(script: Script, name: NodeId) -> dict[tuple[str, str], float]:
    """Samples by name and shard."""
    text = script.process(name).api.metrics.exposition().decode()
    return {
        (sample.name, sample.labels.get("shard", "")): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


@pytest.mark.slow
def test_splits_are_counted_and_leave_no_series_of_the_parents(script: Script) -> None:
    def counts() -> list[float]:
        names = ("kv_shards", "kv_shards_wanted", "kv_shards_splitting", "kv_replication")
        return [scraped(script, N1)[name, ""] for name in names]

    script.set_cluster(shards=4)
    script.run_until(lambda: script.process(N1).node.cluster_map.splits.copy_below, 10.0, "the first copy")
    assert counts() == [2, 4, 1, 3]
    script.wait_for_splits(4)
    assert counts() == [4, 4, 0, 3]
    assert ("kv_keys", "0") not in scraped(script, N1)


@pytest.mark.slow
def test_the_keys_of_a_sealed_shard_are_counted_only_in_its_children(script: Script) -> None:
    with holding("advance"):
        seal(script)
        script.run(1.0)
    found = scraped(script, N1)
    assert ("kv_storage_size_bytes", "0") in found
    assert {shard for name, shard in found if name == "kv_keys"} == {"1", "2", "3", "65535"}


@pytest.mark.slow
def test_no_family_is_left_without_a_source(script: Script, monkeypatch: pytest.MonkeyPatch) -> None:
    script.process(N1).node.keys.watches.watchers_max = 1
    script.process(N1).api.handle(ApiNode.request("GET", "/v1/watch?key=a", Reply()))
    script.fill(N1, 20)
    script.ask(N1, "POST", "/v1/shards/0/verify", b"{}")
    for _ in range(2):
        script.send(N1, "POST", "/v1/locks/a", b'{"ttl": 60, "wait": 1}')
    own = b'{"limits": [{"name": "a", "subject": "b", "rate": 1, "period": "minute"}]}'
    script.send(N1, "POST", "/v1/limits/check", own)
    script.ask(N1, "PUT", "/v1/caches/pages", b'{"capacity": "1KiB"}')
    for key in "ab":
        script.ask(N1, "PUT", f"/v1/caches/pages/{key}")
        script.ask(N1, "GET", f"/v1/caches/pages/{key}")
        script.ask(N1, "GET", f"/v1/caches/pages/{key}/none")
    report = {"cluster_id": json.loads(script.ask(N1, "GET", "/v1/cluster").body)["id"], "lag_ms": 5}
    script.ask(N1, "PUT", "/v1/followers/archive", json.dumps(report).encode())
    script.ask(N1, "POST", "/v1/queues/mail/items", b"job")
    script.ask(N1, "POST", "/v1/txn", b'{"if": [{"key": "none", "revision": {"eq": 1}}]}')
    script.ask(N1, "PUT", "/v1/quotas/small", b'{"prefix": "small/", "max_bytes": 1}')
    script.run(2.0)
    assert script.put(N1, "small/a", "too much").status == 507
    script.process(N1).node.control.balancer.steering.penalized.add(("slow_disk", (N2,)))
    script.process(N1).node.replicas.overflows.note("sms")
    monkeypatch.setattr("kvstore.store.machine.Machine.lowered_history_bytes_max", 1 << 20)
    for name in (N1, N2, N3):
        nodes = script.process(name).node.cluster_map.nodes
        nodes[N2] = replace(nodes[N2], host=nodes[N1].host)
        script.process(name).api.metrics.exposition()
    unfed = {
        family.name
        for family in script.process(N1).api.metrics.families
        if not any(is_fed(cell) for process in script.cluster.processes.values()
                   for other in process.api.metrics.families if other.name == family.name
                   for cell in other.cells.values())
    }  # fmt: skip
    assert unfed == {"kv_core_up"}, "it needs several cores: see tests/integration/test_cores.py"


@pytest.mark.slow
def test_every_write_is_timed_from_proposal_to_commit_and_counted_once(script: Script) -> None:
    names = (N1, N2, N3)
    before = [scraped(script, name)["kv_raft_proposals_committed_total", ""] for name in names]
    script.fill(N1, 20)
    after = [scraped(script, name) for name in names]
    committed = [each["kv_raft_proposals_committed_total", ""] for each in after]
    assert sum(committed) - sum(before) == 20
    assert sum(each["kv_commit_duration_seconds_count", ""] for each in after) >= 20
    assert all(each["kv_wal_fsync_duration_seconds_count", ""] >= 20 for each in after)


@pytest.mark.slow
def test_a_replica_that_is_gone_or_leads_no_more_has_no_present_value(script: Script) -> None:
    leader = script.leader(0)
    assert leader is not None
    assert ("kv_raft_replication_lag_entries", "0") in scraped(script, leader)
    other = next(name for name in (N1, N2, N3) if name != leader)
    script.process(leader).node.transfers.ask(script.process(leader).node.shard_map.shards[0], other)
    script.run_until(lambda: script.leader(0) == other, 5.0, "another leader")
    applied = scraped(script, leader)["kv_raft_proposals_applied_total", ""]
    assert ("kv_raft_replication_lag_entries", "0") not in scraped(script, leader)
    host = script.process(leader).node.host
    host.halt(host.replicas[script.process(leader).node.shard_map.shards[0]], "bad block")
    found = scraped(script, leader)
    assert ("kv_raft_has_leader", "0") not in found
    assert found["kv_raft_proposals_applied_total", ""] >= applied, "a counter never falls"


@pytest.mark.slow
def test_a_loop_that_stood_still_is_reported_to_every_scrape(script: Script) -> None:
    script.process(N1).runtime.paused_until = script.world.now + 1.5
    script.run(2.0)
    for _ in range(2):
        assert 1.0 < scraped(script, N1)["kv_event_loop_lag_seconds", ""] < 2.0


def test_a_full_disk_is_reported(script: Script) -> None:
    assert scraped(script, N1)["kv_disk_full", ""] == 0
    script.cluster.machines[N1].files.capacity_bytes = 1
    script.run(2.0)
    assert scraped(script, N1)["kv_disk_full", ""] == 1


def test_the_process_itself_is_measured(script: Script) -> None:
    found = scraped(script, N1)
    assert found["process_resident_memory_bytes", ""] > 1 << 20
    assert found["process_max_fds", ""] >= found["process_open_fds", ""] > 0


@pytest.mark.slow
def test_a_replica_with_another_state_is_counted(script: Script) -> None:
    script.world.after_event = lambda: None
    script.run(3.0)
    assert scraped(script, N1)["kv_state_hash_mismatches", "0"] == 0
    machine = script.replica(N2).machine
    machine._meta = machine._meta._replace(state_hash=machine.state_hash ^ 1)
    script.run(3.0)
    assert [scraped(script, name)["kv_state_hash_mismatches", "0"] for name in (N1, N2, N3)] == [1, 2, 1]


@pytest.mark.slow
def test_only_the_leader_reports_a_queue_and_only_the_largest(
    script: Script, monkeypatch: pytest.MonkeyPatch
) -> None:
    def post(target: str) -> Any:
        return json.loads(script.ask(N1, "POST", f"/v1/queues/{target}").body)

    def series(metric: str, name: str | None) -> list[float]:
        families = (each for node in (N1, N2, N3) for each in script.process(node).api.metrics.collect())
        samples = (sample for each in families if each.name == metric for sample in each.samples)
        return [each.value for each in samples if each.labels.get("queue") == name]

    for query in ("", "", "", "", "", "?delay=1h"):
        post(f"mail/items{query}")
    post(f"mail/{post('mail/take?max_deliveries=1')['token']}/release")
    post("mail/take?ttl=1s")
    post("mail/take?ttl=1m")
    script.run(2.0)
    assert series("kv_queue_items", "mail") == [3, 2, 1]
    assert series("kv_queue_oldest_seconds", "mail") == [pytest.approx(2, abs=0.5)]
    assert series("kv_queue_held_items", "mail") == [1, 1, 0]
    assert series("kv_queue_oldest_running_seconds", "mail") == [pytest.approx(2, abs=0.5)]
    monkeypatch.setattr(queues, "HOLDS_COUNTED_MAX", 1)
    assert series("kv_queue_held_items", "mail")[2] == 1
    assert not any(series("kv_queue_metrics_truncated", None))
    for name in "abcdef":
        post(f"{name}/items")
    monkeypatch.setattr(queues, "REPORTED_MAX", 1)
    assert sum(bool(series("kv_queue_items", name)) for name in "abcdef") <= 1
    assert series("kv_queue_items", "mail") == [3, 2, 1]
    assert any(series("kv_queue_metrics_truncated", None))
    script.ask(N1, "DELETE", "/v1/queues/mail")
    assert series("kv_queue_items", "mail") == []


@pytest.mark.slow
def test_a_job_whose_hold_an_outage_has_extended_counts_as_running(script: Script) -> None:
    for target in "items", "take?ttl=8s":
        script.ask(N1, "POST", f"/v1/queues/mail/{target}")
    script.part(N1)
    script.part(N2)
    script.run(10.0)
    script.mend()
    script.run(3.0)
    families = (each for node in (N1, N2, N3) for each in script.process(node).api.metrics.collect())
    values = {each.name: [sample.value for sample in each.samples] for each in families if each.samples}
    assert (values["kv_queue_items"], values["kv_queue_held_items"]) == ([0, 1, 0], [1, 0, 0])
