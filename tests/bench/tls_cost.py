"""Measures what TLS and authentication add to single puts at three nodes.

    python -m tests.bench.tls_cost [--rounds 5] [--seconds 3] [--connections 32] [--kinds plain,token]

On a shared machine compare the processor time of the nodes for each put rather than the puts per second.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from kvstore.placement.auto import auto_shards
from tests.bench.processes import cpu_s
from tests.support.certificates import Certificates
from tests.support.local_cluster import LocalCluster, kvctl

FILES = {"certificate": "certs/{node}.crt", "key": "certs/{node}.key", "ca": "certs/ca.crt"}
KINDS = {
    "plain": {},
    "clients": {"client": FILES, "allow_plain": True},
    "both": {"client": FILES, "peer": FILES, "allow_plain": True},
    "token": {"client": FILES, "peer": FILES, "allow_plain": True},
}
"""Plain requests stay allowed, because the benchmark finds the leader without TLS."""


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=3.0)
    parser.add_argument("--connections", type=int, default=32)
    parser.add_argument("--kinds", default=",".join(KINDS), help="plain is what others are compared with")
    options = parser.parse_args()
    kinds = {kind: KINDS[kind] for kind in options.kinds.split(",")}
    samples: dict[str, list[tuple[float, float, float]]] = {kind: [] for kind in kinds}
    with tempfile.TemporaryDirectory(dir="/var/tmp") as scratch, ExitStack() as until:
        clusters = {}
        for kind, tls in kinds.items():
            directory = Path(scratch, kind)
            directory.mkdir()
            made = Certificates(directory / "certs", "target")
            clusters[kind] = cluster = LocalCluster(
                directory, shards=auto_shards(3, 3), settings={"tls": tls} if tls else {}
            )
            until.enter_context(cluster)
            for name in cluster.names:
                made.node(name)
            cluster.start()
            cluster.wait_until_served(60)
            if kind == "token":
                enable_authentication(cluster)
        for _ in range(options.rounds):
            for kind, cluster in clusters.items():
                samples[kind].append(measure(cluster, options.seconds, options.connections, kind != "plain"))
    plain = [median(column) for column in zip(*samples["plain"], strict=True)]
    print(f"{'TLS':<8} {'puts/s':>16} {'nodes us/put':>16} {'caller us/put':>16}")
    for kind, found in samples.items():
        figures = [median(column) for column in zip(*found, strict=True)]
        cells = (
            f"{mine:>9.0f} {mine / other - 1:>+6.0%}" for mine, other in zip(figures, plain, strict=True)
        )
        print(f"{kind:<8} " + " ".join(cells))


def enable_authentication(cluster: LocalCluster) -> None:
    """Turn on authentication in a cluster with TLS. All of its nodes are on this machine."""
    enabled = kvctl(cluster, "auth", "enable")
    assert enabled.returncode == 0, enabled.stderr
    cluster.token = enabled.stdout.strip()


def measure(
    cluster: LocalCluster, seconds: float, connections: int, is_tls: bool
) -> tuple[float, float, float]:
    """Puts per second, and the nodes' and the caller's processor time per put in microseconds. Measured
    after all connections are open."""
    endpoint = cluster.client["n1"]
    command = [sys.executable, "-m", "kvstore.cli", "bench", "put", "-o", "json", "-d", f"{seconds + 2}s"]
    variables = {"KVCTL_ENDPOINTS": f"https://{endpoint}" if is_tls else endpoint}
    if is_tls:
        variables["KVCTL_CA"] = str(cluster.directory / "certs" / "ca.crt")
    if cluster.token is not None:
        variables["KVCTL_TOKEN"] = cluster.token
    load = subprocess.Popen(
        [*command, "-c", str(connections), "--keep"], env=os.environ | variables, stdout=subprocess.PIPE
    )

    def now() -> tuple[float, float, float, float]:
        done = sum(cluster.metrics(name)["kv_raft_proposals_committed_total"] for name in cluster.names)
        return (
            time.monotonic(),
            done,
            sum(cpu_s(cluster.pid(name)) for name in cluster.names),
            cpu_s(load.pid),
        )

    idle = now()[1]
    while now()[1] < idle + 10 * connections:
        time.sleep(0.05)
    begun = now()
    time.sleep(seconds)
    seconds, puts, nodes_s, caller_s = (after - before for after, before in zip(now(), begun, strict=True))
    output, _ = load.communicate()
    assert json.loads(output)["errors"] == 0
    return puts / seconds, nodes_s / puts * 1e6, caller_s / puts * 1e6


if __name__ == "__main__":
    main()
