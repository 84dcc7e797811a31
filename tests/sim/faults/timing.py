"""What a busy machine does to the order of events: late passes, late results of threads, and bursts of
administrative calls. Each has its own random numbers, so a run without them is not changed by them."""

from random import Random

import msgspec

from kvstore.base.runtime.batching import LINGER_S
from kvstore.store.slices import SLICE_WORK
from kvstore.types import META_SHARD, node_of
from tests.sim.world.cluster import Process, SimCluster

SHARE = 0.5
"""Of the seeds that have delays, and of those that have bursts."""
TINY_SLICE_SHARE = 0.1
"""Of the passes between tiny slices that are late. A real slice does the work of up to thousands of them for
one delay. If all were late, a node would apply some 40 entries a second, fewer than the clients write."""
THREAD_S = 0.02
BURST_S = 0.04
BURST_CALLS = 24
GAP_S = (0.5, 6.0)
"""Between two bursts."""


def make_late(process: Process) -> None:
    """Frames, requests and timers go on while a pass or a thread's result is late."""
    host, runtime, cluster = process.node.host, process.runtime, process.cluster
    rng = Random(f"{cluster.world.seed}/late/{process.life}")
    run_pass, pass_share, thread_share = host._run_pass, rng.choice((0.1, 0.5, 1.0)), rng.choice((0.02, 0.2))
    is_held = False

    def hold() -> None:
        nonlocal is_held
        is_between_tiny_slices = any(
            each.machine.is_paused and each.limits.apply_work < SLICE_WORK for each in host.replicas.values()
        )
        if is_held or rng.random() >= (TINY_SLICE_SHARE if is_between_tiny_slices else pass_share):
            run_pass()  # As on a real node, a tick does not wait for the scheduled pass.
        else:
            is_held = host.is_pass_scheduled = True
            cluster.count("late passes")
            runtime.call_later(rng.uniform(0, LINGER_S), release)

    def release() -> None:
        nonlocal is_held
        is_held = host.is_pass_scheduled = False
        run_pass()

    host._run_pass = hold
    runtime.result_delay_s = lambda: rng.uniform(0, THREAD_S) if rng.random() < thread_share else 0.0


def burst(cluster: SimCluster, rng: Random) -> None:
    """Within `BURST_S`, operators at all nodes send one shard's leadership to and fro, and look at it."""
    shard = rng.choice((META_SHARD, *cluster.shard_map.shards))
    if (leader := cluster.leader_of(shard)) is None:
        return
    path = f"/v1/shards/{'meta' if shard == META_SHARD else shard}"
    voters = leader.node.host.replicas[shard].core.configuration.voters
    headers = {"Content-Type": "application/json", "KV-Timeout": "100ms"}
    cluster.world.note(f"a burst of calls for shard {shard}")
    for _ in range(BURST_CALLS):
        via, node = rng.choice(sorted(cluster.processes)), node_of(rng.choice(voters))
        call = "POST", f"{path}/transfer", headers, msgspec.json.encode({"to": node})
        if rng.random() < 0.15:
            call = "GET", rng.choice((path, "/v1/cluster", f"/v1/nodes/{node}/can-stop")), headers, b""
        cluster.world.after(
            rng.uniform(0, BURST_S),
            cluster.request,
            via,
            *call,
            lambda response: cluster.count(f"calls in bursts: {response.status if response else 'lost'}"),
        )
