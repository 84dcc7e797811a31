"""The operator's procedures, as docs/operations/repair.md describes them."""

import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from kvstore.errors import DiskFailed
from kvstore.files import join
from kvstore.node.repair import offline
from kvstore.node.rollback import vouched
from kvstore.types import META_SHARD, NodeId
from tests.sim.world.cluster import DATA

if TYPE_CHECKING:
    from tests.sim.runs.bad_day.scenario import BadDay

RECOVER_S = 120.0
STEP_S = 10.0


def damage_and_repair(day: BadDay, name: NodeId, kinds: Sequence[str]) -> None:
    """A node loses its `log` or its `tablets` for good, or misses one tablet for one start (`mount`)."""
    cluster, kind = day.cluster, day.rng.choice(kinds)
    machine, tablets = cluster.machines[name], join(DATA, "tablets")
    files = machine.files
    day.note(f"damage: {kind}", name)
    day.stop(name)
    day.oracle.damaged.add(name)
    day.oracle.repaired = name
    if kind != "mount":
        files.remove_tree(join(DATA, "wal") if kind == "log" else tablets)
        cluster.declare_lost(name)
    elif len(names := files.list(tablets)) > 1:
        path = join(tablets, day.rng.choice(names))
        hidden = {each: files.read(join(path, each)) for each in files.list(path)}
        files.remove_tree(path)
        try:
            cluster.start(name)
        except DiskFailed:
            files.kill()
        else:
            day.sleep(0.05)
            day.stop(name)
        files.mkdirs(path)
        for each, content in hidden.items():
            files.write_atomic(join(path, each), content)
        if day.rng.random() < 0.5:
            with offline.stopped_node(files, DATA) as held:
                found = offline.examine(files, machine.engines(), held)
                offline.lift(files, held, [each for each in found if each.objection is None])
    day.start(name)


def recover(day: BadDay) -> bool:
    """Run `kvctl cluster recover` through random nodes, and do what its refusals say, until all shards
    serve. False if that fails, or if a shard has no copy left."""
    dead, until, answer = list(day.lost), day.world.now + RECOVER_S, {}
    may_crash, was_interrupted, must_open = day.has("crash", 0.3), False, False
    while day.world.now < until and not day.failures:
        via = day.someone()
        status, answer = _step(day, via, "plan", dead)
        if status == 200 and not answer["shards"] and not answer["unsettled"]:
            if day.wait(lambda: _all_serve(day), 4.0) and (
                not must_open or _step(day, via, "open", dead)[0] == 200
            ):
                return True
            if was_interrupted:
                _vouch_for_waiting(day)
        elif status == 200:
            _compare_plans(day, via, dead, answer)
            if gone := [row["shard"] for row in answer["shards"] if row["node"] is None]:
                day.note("no copy is left", gone)
                day.oracle.check_no_copy(gone)
                return False
            if may_crash:
                may_crash = False
                day.world.after(day.rng.choice((0.005, 0.05, 0.5, 2.0)), _restart, day, day.someone())
            day.note("recovery", via)
            day.cluster.states["a shard goes on from its ancestor"] += "ancestor" in str(answer)
            for step in ("take", "settle", "open"):
                status, answer = _step(day, via, step, dead)
                was_interrupted |= status == 0
                if must_open := status != 200:
                    break
        if status != 200:
            _follow_advice(day, answer.get("detail", ""), dead)
    if not day.failures:
        day.failures.append(f"the recovery does not end: {answer}")
    return False


def _step(day: BadDay, via: NodeId, step: str, dead: list[NodeId]) -> tuple[int, Any]:
    body = {"step": step, "dead": dead, "revision": int(1_800_000_000 + day.world.now) << 20}
    return day.ask(via, "POST", "/v1/cluster/recover", body, STEP_S)


def _all_serve(day: BadDay) -> bool:
    cluster = day.cluster
    return cluster.has_all_leaders() and cluster.leader_of(META_SHARD) is not None


def _vouch_for_waiting(day: BadDay) -> None:
    """A node that crashed in a recovery has forgotten who was named dead. If the remaining shards have a
    majority, the repeated command has nothing to recover, and points to the node's own advice."""
    for name in sorted(day.cluster.processes):
        if "kvctl node vouch" in str(day.ask(name, "GET", "/readyz?verbose=1")[1]):
            day.note("vouched for", name)
            vouched.give(day.cluster.machines[name].files, DATA)


def _restart(day: BadDay, name: NodeId) -> None:
    day.note("crash", name)
    day.stop(name)
    day.start(name)


def _follow_advice(day: BadDay, detail: str, dead: list[NodeId]) -> None:
    if unknown := re.match(r"there is no node (n\d+)", detail):
        dead.remove(NodeId(unknown[1]))
    elif " does not answer" in detail:
        for name in map(NodeId, re.findall(r"n\d+", detail.partition(" does not answer")[0])):
            if name in day.cluster.machines:
                day.start(name)
            elif name not in dead:
                dead.append(name)
    day.sleep(0.5)


def _compare_plans(day: BadDay, via: NodeId, dead: list[NodeId], plan: Any) -> None:
    """Every node must make the same plan, unless the cluster has changed meanwhile."""

    def choices(answer: Any) -> object:
        return [(row["shard"], row["node"]) for row in answer["shards"]]

    for other in sorted(day.cluster.processes.keys() - {via}):
        status, theirs = _step(day, other, "plan", dead)
        if status == 200 and choices(theirs) != choices(plan):
            status, again = _step(day, via, "plan", dead)
            if status == 200 and choices(again) == choices(plan):
                day.failures.append(f"the plan depends on the node: {via} {plan}, {other} {theirs}")
            return


def replace_lost_nodes(day: BadDay) -> None:
    """Remove the dead nodes that no recovery has removed, and add nodes until there are three."""
    cluster = day.cluster
    for _ in range(3 - len(cluster.machines)):
        day.join()
    for _ in range(10):
        left = [
            (name, node)
            for name, process in sorted(cluster.processes.items())
            for node in process.node.cluster_map.running()
            if node not in cluster.machines and node not in process.node.cluster_map.going()
        ]
        if not left:
            return
        day.ask(left[0][0], "DELETE", f"/v1/nodes/{left[0][1]}?dead=1")
        day.sleep(0.5)
