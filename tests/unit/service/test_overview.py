"""`/v1/overview`: the load between two samples, and what many callers cost."""

from typing import Any

from kvstore.node.telemetry.metrics import NodeMetrics
from kvstore.server.measures import measures_of
from kvstore.service.cluster.overview import FRESH_S, INTERVAL_S_MAX, INTERVAL_S_MIN
from tests.support.api_node import ApiNode


class Cluster:
    """Three nodes with real metrics. `survey_count` says how often they were asked."""

    def __init__(self) -> None:
        self.node, self.survey_count = ApiNode(), 0
        self.metrics = {name: NodeMetrics() for name in ("n1", "n2", "n3")}
        view: Any = self.node.api.service.backend.view
        survey = view.survey

        def counted() -> Any:
            self.survey_count += 1
            view.measures = {name: measures_of(each) for name, each in self.metrics.items()}
            return survey()

        view.survey = counted

    def serve(self, node: str, route: str, count: int, seconds: float) -> None:
        for _ in range(count):
            self.metrics[node].observe_request(route, "GET", 200, seconds)

    def overview(self, after_s: float = 0.0) -> Any:
        self.node.runtime.run(after_s)
        reply = self.node.ask("GET", "/v1/overview")
        if not reply.is_there:
            self.node.runtime.run(INTERVAL_S_MIN)
        return reply.content


def test_the_load_is_that_of_all_nodes_since_the_last_sample_without_observers_and_queues() -> None:
    cluster = Cluster()
    cluster.serve("n1", "get", 1000, 3.0)
    assert cluster.overview()["load"]["operations_per_s"] == 0
    cluster.serve("n1", "get", 90, 0.001)
    cluster.serve("n2", "put", 6, 0.030)
    cluster.serve("n2", "lock", 4, 9.0)
    cluster.serve("n3", "overview", 50, 0.2)
    load = cluster.overview(after_s=2)["load"]
    assert (load["operations_per_s"], load["request_p50_ms"], load["request_p99_ms"]) == (50, 1, 32)
    assert [each["operations_per_s"] for each in load["nodes"].values()] == [45, 5, 0]


def test_the_commands_of_other_ports_count_too() -> None:
    cluster = Cluster()
    commands = cluster.metrics["n1"].counter("kv_redis_commands_total", "", ("command",))
    calls = cluster.metrics["n2"].histogram("kv_etcd_call_duration_seconds", "", (1,), ("method", "code"))
    cluster.overview()
    commands.of("get").value = commands.of("set").value = 10
    calls.of("Put", "OK").observe(0.5)
    assert cluster.overview(after_s=2)["load"]["operations_per_s"] == 10.5


def test_a_restarted_node_does_not_spoil_the_others_figures() -> None:
    cluster = Cluster()
    cluster.serve("n1", "get", 1000, 0.001)
    cluster.overview()
    cluster.metrics["n1"] = NodeMetrics()
    cluster.serve("n2", "get", 10, 0.004)
    load = cluster.overview(after_s=2)["load"]
    assert (load["operations_per_s"], load["request_p50_ms"]) == (5, 4)


def test_callers_share_a_survey_and_an_old_sample_is_not_used() -> None:
    cluster = Cluster()
    replies = [cluster.node.ask("GET", "/v1/overview") for _ in range(20)]
    cluster.overview()
    assert ({each.status for each in replies}, cluster.survey_count) == ({200}, 2)
    cluster.overview(after_s=FRESH_S / 2)
    assert cluster.survey_count == 2
    cluster.overview(after_s=FRESH_S)
    assert cluster.survey_count == 3
    assert cluster.overview(after_s=INTERVAL_S_MAX + 1)["interval_s"] == INTERVAL_S_MIN


def test_a_node_without_metrics_is_named_and_not_taken_for_healthy() -> None:
    cluster = Cluster()
    del cluster.metrics["n3"]
    overview = cluster.overview()
    assert set(overview["load"]["nodes"]) == {"n1", "n2"}
    [lag] = (each for each in overview["findings"] if each["check"] == "lag")
    assert (lag["state"], lag["found"]) == ("warning", "not checked on n3")
