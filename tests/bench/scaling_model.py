"""A model of large clusters: counts in the simulator the frames and bytes that the busiest node sends.

    python -m tests.bench.scaling_model [--nodes 3,12,100] [--rate 20] [--seconds 5]

The nodes are the real code, but network, disks and time are simulated, so the model says nothing about
processor time or sockets. Each node gets `--rate` puts a second, for the shards that it leads.
"""

import argparse
from collections import Counter
from random import Random

from kvstore.base.config.auto_shards import shards_for
from kvstore.types import NodeId
from tests.sim.stages.script import N1, Script

JSON = {"Content-Type": "application/json"}


def traffic(script: Script, seconds: float, rate: float) -> str:
    """Run with `rate` puts per second and node, and describe what the busiest node sends in a second."""
    frames: Counter[NodeId] = Counter()
    sizes: Counter[NodeId] = Counter()
    network, rng, send = script.network, Random(1), script.network.send

    def counted(source, target, lane, frame):
        frames[source] += 1
        sizes[source] += len(frame)
        return send(source, target, lane, frame)

    leaders = {shard: script.leader(shard) for shard in range(script.cluster.config.shards)}
    puts = []
    for _ in range(int(seconds * rate * len(script.cluster.processes))):
        key = f"key-{rng.getrandbits(32)}"
        leader = leaders[script.cluster.shard_of(key)]
        put = leader, "PUT", f"/v1/kv/{key}", b"x" * 64
        script.world.after(rng.uniform(0, seconds), lambda put=put: puts.append(script.send(*put)))
    network.send = counted
    script.run(seconds)
    network.send = send
    script.run(0.5)
    assert all(put.status in (200, 201) for put in puts)
    return f"{max(frames.values()) / seconds:>9.0f} {max(sizes.values()) / seconds / 1024:>6.1f}"


def follow_a_policy(script: Script) -> None:
    policy = b'{"by": "user", "rate": 100, "period": "second"}'
    assert script.ask(N1, "PUT", "/v1/limits/policies/by-user", policy, JSON).status < 300
    checks = [
        script.send(name, "POST", "/v1/limits/check", b'{"user": "ann"}', JSON)
        for name in script.cluster.processes
    ]
    script.run(2.0)
    assert all(check.status == 200 for check in checks)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.scaling_model")
    parser.add_argument("--nodes", default="3,12,100")
    parser.add_argument("--rate", type=float, default=20.0, help="puts per second and node")
    parser.add_argument("--seconds", type=float, default=5.0)
    options = parser.parse_args()
    print("frames and KiB that the busiest node sends in a second")
    print("nodes shards", *(f"{title:>16}" for title in ("idle", "puts", "policy, idle", "policy, puts")))
    for nodes in map(int, options.nodes.split(",")):
        shards = shards_for(nodes, 3)
        script = Script(nodes=nodes, shards=shards)
        script.world.after_event = lambda: None
        for name in script.cluster.config.node_ids():
            script.cluster.start(name)
        script.run(5.0)
        cells = [traffic(script, options.seconds, rate) for rate in (0, options.rate)]
        follow_a_policy(script)
        # The first put in each shard ends the polls of feeds that have just been set up.
        traffic(script, 1.0, options.rate)
        cells += [traffic(script, options.seconds, rate) for rate in (0, options.rate)]
        print(f"{nodes:>5} {shards:>6}", *cells, flush=True)


if __name__ == "__main__":
    main()
