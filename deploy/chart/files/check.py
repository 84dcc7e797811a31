"""Checks that pods can stop without taking a shard's majority away. Exits with 1 and says why if they cannot.

    check.py NAME NODES_SERVICE stop POD SECONDS
    check.py NAME NODES_SERVICE upgrade REPLICAS PRESENT READY RESTARTS
    check.py NAME NODES_SERVICE rollback REPLICAS

PRESENT and READY count the pods that Kubernetes has now. RESTARTS is 1 if the upgrade replaces them.

It asks what `kvctl node can-stop` asks. With authentication on, that needs KVCTL_TOKEN. Without an answer, a
pod can stop if the others are ready.

It imports nothing of kvstore, because the chart may be used with another release's image.
"""

import json
import os
import re
import ssl
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path
from typing import Any, NamedTuple

PORT = 7401
ANSWER_S = 5
AGAIN_S = 1
UPGRADE_WAIT_S = 30
LEVEL_MIN, ITS_RELEASE = 9, "0.10.0"
"""Below this feature level, a new pod waits for the others, and so a rolling update stops at the first. A
test compares both with the first row of `LEVELS` in kvstore/node/features.py."""
OUTAGE_S = 10
"""An outage that lasts this long is no election. Stopping the pod cannot make it worse, and may mend it."""


class Risk(NamedTuple):
    text: str
    is_outage: bool = False
    """What the stop would interrupt is out of service already."""


class Cluster:
    def __init__(self, name: str, service: str) -> None:
        self.name, self.service = name, service
        self.ready: dict[int, bool] = {}
        """By the numbers of the pods that answer."""
        self.nodes: dict[int, str] | None = None
        """The id of each pod's node. None if no pod tells."""

    def survey(self, count: int) -> None:
        with ThreadPoolExecutor(count) as pool:
            statuses = pool.map(lambda pod: self.get(pod, "/readyz")[0], range(count))
        self.ready = {pod: status == 200 for pod, status in enumerate(statuses) if status}
        address = re.compile(rf"{re.escape(self.name)}-(\d+)\.{re.escape(self.service)}:")
        answer = self.ask_any("/v1/nodes")
        self.nodes = answer and {
            int(found[1]): node["id"]
            for node in answer["nodes"]
            if node["state"] != "dead" and (found := address.match(node["client"]))
        }

    def risks(self, pod: int, others: range) -> list[Risk]:
        """Why the pod cannot stop. If no node can tell, the pods `others` must be ready."""
        name = f"{self.name}-{pod}"
        if pod not in self.ready:
            return [Risk(f"{name} does not answer", is_outage=True)]
        node = (self.nodes or {}).get(pod)
        if node and (answer := self.ask_any(f"/v1/nodes/{node}/can-stop")):
            return [
                Risk(f"a shard needs {name}: {each['detail']}", is_outage=each["reason"] == "no_leader")
                for each in answer["shards"]
                if each["reason"] not in ("single_copy", "too_few_copies")
            ]
        return [
            Risk(f"a shard may need {name}: {self.name}-{other} is not ready", is_outage=not self.ready[pod])
            for other in others
            if other != pod and not self.ready.get(other)
        ]

    def ask_any(self, path: str) -> Any:
        """Unready pods are asked only if all are: one that is cut off sees no leader anywhere."""
        token = os.environ.get("KVCTL_TOKEN", "").strip()
        for pod in [pod for pod, is_ready in self.ready.items() if is_ready] or self.ready:
            status, body = self.get(pod, path, os.environ.get("KVCTL_CA", ""), token)
            if status == 200:
                return json.loads(body)
        return None

    def get(self, pod: int, path: str, ca: str = "", token: str = "") -> tuple[int, bytes]:
        """The status is 0 if the pod does not answer."""
        host = f"{self.name}-{pod}.{self.service}"
        connection = (
            HTTPSConnection(host, PORT, timeout=ANSWER_S, context=trusting(ca))
            if ca
            else HTTPConnection(host, PORT, timeout=ANSWER_S)
        )
        try:
            connection.request("GET", path, headers={"Authorization": f"Bearer {token}"} if token else {})
            response = connection.getresponse()
            return response.status, response.read()
        except OSError, HTTPException:
            return 0, b""
        finally:
            connection.close()


def stop(cluster: Cluster, pod: int, wait_s: int) -> list[str]:
    def risks() -> list[Risk]:
        count = int(Path(__file__).with_name("pods").read_text())
        cluster.survey(max(count, pod + 1))
        return cluster.risks(pod, range(count))

    return lasting(risks, wait_s)


def upgrade(cluster: Cluster, replicas: int, present: int, ready_count: int, restarts: int) -> list[str]:
    def risks() -> list[Risk]:
        """Kubernetes replaces the highest pod first, and goes on when that is ready. So the pods below the
        lowest unready one stop only after it is mended."""
        cluster.survey(count := min(replicas, present))
        if ready_count and not cluster.ready:
            return [Risk(f"this check reaches no pod at {cluster.service}: see to DNS and network policies")]
        lowest = next((pod for pod in range(count) if not cluster.ready.get(pod)), 0)
        return [risk for pod in range(lowest, count) for risk in cluster.risks(pod, range(pod))]

    cluster.survey(present)
    problems = unremoved(cluster, replicas)
    if replicas < present and cluster.nodes is None:
        problems = [
            "store.replicas: no pod tells whether the nodes of the surplus pods were removed.",
            "With authentication on, put an administrator's KVCTL_TOKEN into store.environment.",
        ]
    if restarts and (routes := cluster.ask_any("/v1/routes")) and routes.get("feature_level", 0) < LEVEL_MIN:
        problems += [
            f"The cluster is below feature level {LEVEL_MIN}, so its pods cannot be upgraded one at a time.",
            f"First run `kvctl cluster upgrade` while all pods run release {ITS_RELEASE}. Or accept an "
            "outage: add --set store.updateStrategy=OnDelete, and then delete all pods together.",
        ]
    if not problems and restarts and (problems := lasting(risks, UPGRADE_WAIT_S)):
        problems.append(
            "Mend that first. If this upgrade mends it, add --set store.updateStrategy=OnDelete, delete the "
            "unready pods, and then upgrade again with store.updateStrategy=RollingUpdate."
        )
    return problems and [*problems, "Nothing was changed. --set checks.enabled=false skips this check."]


def rollback(cluster: Cluster, replicas: int) -> list[str]:
    cluster.survey(replicas)
    problems = unremoved(cluster, replicas)
    return problems and [
        *problems,
        "Helm takes no upgrade until a rollback succeeds. To give this one up, roll back to the revision "
        "that `helm history` calls deployed. No pod was changed. --no-hooks skips this check.",
    ]


def unremoved(cluster: Cluster, replicas: int) -> list[str]:
    return [
        f"store.replicas={replicas} leaves a node without its pod. First run: kvctl node rm {node}"
        for pod, node in sorted((cluster.nodes or {}).items(), reverse=True)
        if pod >= replicas
    ]


def lasting(find: Callable[[], list[Risk]], wait_s: float) -> list[str]:
    """Wait until there is no risk, or return those that are left after `wait_s`."""
    started = serving_at = time.monotonic()
    while risks := find():
        if not all(each.is_outage for each in risks):
            serving_at = time.monotonic()
        if time.monotonic() - serving_at >= OUTAGE_S:
            break
        if time.monotonic() - started >= wait_s:
            return sorted({each.text for each in risks})
        time.sleep(AGAIN_S)
    return []


def trusting(ca: str) -> ssl.SSLContext:
    """Accepts the CAs that curl and Go accept. Python's default context is stricter."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.load_verify_locations(ca)
    return context


if __name__ == "__main__":
    name, service, occasion, *words = sys.argv[1:]
    checks: dict[str, Callable[..., list[str]]] = {"stop": stop, "upgrade": upgrade, "rollback": rollback}
    sys.exit("\n".join(checks[occasion](Cluster(name, service), *map(int, words))) or 0)
