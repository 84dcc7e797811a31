"""Two gateways admit exactly a policy's rate, whatever happens to the store meanwhile."""

import json
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from threading import Event

import pytest

from kvstore.client import Client
from tests.support.gateway_process import gateway, service, to
from tests.support.local_cluster import LocalCluster
from tests.support.processes import until
from tests.support.releases import LAST_RELEASE, released

pytestmark = pytest.mark.slow

CALLERS = [f"192.0.2.{number}" for number in range(8)]
PLENTY = 5000


@pytest.mark.parametrize("old_nodes", [(), ("n1", "n2")], ids=["current", "mixed"])
def test_limits_stay_exact_through_a_killed_leader_a_split_and_a_change_of_policy(tmp_path, old_nodes):
    with ExitStack() as stack:
        cluster = stack.enter_context(LocalCluster(tmp_path / "cluster", shards=2))
        for name in old_nodes:
            cluster.node_environment[name]["PYTHONPATH"] = str(released(LAST_RELEASE, tmp_path))
        cluster.start()
        cluster.wait_until_served(120)
        kv = stack.enter_context(Client(*cluster.client.values(), timeout=60))

        def set_rate(rate: int) -> None:
            policy = {"by": "ip", "rate": f"{rate}/hour", "algorithm": "sliding-log", "on_outage": "closed"}
            kv.fetch("PUT", "/v1/limits/policies/each", policy)
            for address in cluster.client.values():
                with Client(address, timeout=60) as node:
                    until(lambda: [each["limit"] for each in peek(node)] == [rate])

        set_rate(PLENTY)
        url = stack.enter_context(service("users")).url
        config = to(url).replace("']}", "'], timeout: 60s}") + "trusted_proxies: [127.0.0.1]\n"
        gateways = []
        for step in (1, -1):
            (place := tmp_path / f"gateway{step}").mkdir()
            store = f"store: {json.dumps(list(cluster.client.values())[::step])}\nwithout_policies: closed\n"
            gateways.append(stack.enter_context(gateway(place, config + store)))
        answers: list[tuple[str, int]] = []
        is_over = Event()

        def ask_until_refused(running, caller: str, pause_s: float) -> None:
            while not is_over.wait(pause_s):
                status, _ = running.ask("/", **{"X-Forwarded-For": caller})
                answers.append((caller, status))
                if status == 429:
                    return

        def ask_all(pause_s: float):
            return [
                threads.submit(ask_until_refused, each, ip, pause_s) for each in gateways for ip in CALLERS
            ]

        def wait_for_admissions() -> None:
            start = len(answers)
            until(
                lambda: len({caller for caller, status in answers[start:] if status == 200}) == len(CALLERS)
            )

        threads = stack.enter_context(ThreadPoolExecutor(2 * len(CALLERS)))
        stack.callback(is_over.set)
        asking = ask_all(0.1)
        wait_for_admissions()
        cluster.kill(leader := cluster.leader_of(0) or "n1")
        wait_for_admissions()
        cluster.start(leader)
        cluster.wait_until_served(120)
        kv.fetch("PATCH", "/v1/cluster", {"shards": 4})
        cluster.wait_until(lambda: kv.fetch("GET", "/v1/cluster")["shards"] == 4, 120, "no split")
        set_rate(PLENTY + 1)
        wait_for_admissions()
        is_over.set()
        for each in asking:
            each.result()
        is_over.clear()
        set_rate(rate := max(Counter(caller for caller, _ in answers).values()) + 10)
        for each in ask_all(0):
            each.result(120)

    counts = Counter(answers)
    assert {status for _, status in answers} <= {200, 429, 503}
    for caller in CALLERS:
        # A 503 means that the verdict came too late. That check may have been charged, but only once.
        assert rate - counts[caller, 503] <= counts[caller, 200] <= rate


def peek(node: Client) -> list[dict]:
    return node.fetch("POST", "/v1/limits/peek", {"ip": "198.51.100.1"})["limits"]
