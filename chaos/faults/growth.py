"""Changes of the number of shards and of replicas, made while other faults are active.

`split` only gives the order, so the splits go on during the next faults.

`grow` (on `local`, `hosts` and `netns`) does not wait for a step to end before it orders the next. It is
not part of `--nemesis all`, and cannot be combined with `resize`, `split`, `power`, `full-disk` or
`clock-jump`.

For both, a change that has not ended by itself `heal_s` after the last fault is a violation.
"""

import json
import random
import time
import urllib.request
from typing import Any

from chaos.faults.nemesis import Fault, Nemesis
from chaos.targets.cluster import Cluster
from chaos.targets.local import LocalCluster

SHARDS_MAX = 64
ANSWER_S = 3.0
ASK_S = 4.0
"""How long a change is requested in one turn. Another fault may keep it from being accepted."""
ASK_AGAIN_S = 0.3

type Change = dict[str, int]
"""New values for fields of `GET /v1/cluster`."""


class Reshaping(Nemesis):
    """Base class. A change goes on after its fault has ended, and meets the next faults. So its evidence is
    collected at the end of the run."""

    def __init__(self, cluster: Cluster, rng: random.Random) -> None:
        super().__init__(cluster, rng)
        self._changes: list[tuple[Fault, Change]] = []

    def _state(self, name: str | None = None) -> Any:
        """Raises: OSError."""
        return self.cluster.get(name or self._any() or self.cluster.names[0], "/v1/cluster", ANSWER_S)

    def _set(self, change: Change, now_s: float) -> Fault | None:
        """Request a change like `kvctl cluster set`. None if it was not accepted in time."""
        deadline, body = time.monotonic() + ASK_S, json.dumps(change).encode()
        while (name := self._any()) is not None and time.monotonic() < deadline:
            url, headers = self.cluster.url(name, "/v1/cluster"), {"Content-Type": "application/json"}
            try:
                request = urllib.request.Request(url, body, headers, method="PATCH")
                urllib.request.urlopen(request, timeout=ANSWER_S).close()
            except OSError:
                time.sleep(ASK_AGAIN_S)
            else:
                return self._note(change, now_s, name)
        return None

    def _note(self, change: Change, now_s: float, *names: str) -> Fault:
        fault = self._fault(now_s, *names)
        self._changes.append((fault, change))
        return fault

    def end(self, fault: Fault, now_s: float) -> None:
        fault.ended = now_s

    def settle(self, timeout_s: float) -> None:
        def has_ended() -> bool:
            return all(
                not state["resizing"]
                and all(state[field] >= n for _, change in self._changes for field, n in change.items())
                for state in map(self._state, self.cluster.running())
            )

        wanted = [change for _, change in self._changes]
        self.cluster.wait_until(has_ended, timeout_s, f"the changes {wanted} have not ended", ASK_AGAIN_S)
        for fault, change in self._changes:
            fault.effects = 1
            fault.proof = ", ".join(f"all nodes report {field}: {n} or more" for field, n in change.items())


class Split(Reshaping):
    """The number of shards doubles, up to 64."""

    kind = "split"

    def begin(self, now_s: float) -> Fault | None:
        try:
            state = self._state()
        except OSError:
            return None
        if state["shards"] < state["shards_wanted"] or state["shards"] >= SHARDS_MAX:
            return None
        return self._set({"shards": 2 * state["shards"]}, now_s)


class Grow(Reshaping):
    """A smaller cluster grows to 5 nodes with 3 copies of 16 shards, one step at a time."""

    kind = "grow"
    NODES = 5

    def __init__(self, cluster: LocalCluster, rng: random.Random) -> None:
        super().__init__(cluster, rng)
        self._nodes = cluster
        steps = [{"shards": 2}, {"nodes": 3}, {"replication": 3}, {"shards": 4}, {"nodes": self.NODES}]
        begun = {
            "nodes": len(cluster.names),
            "replication": cluster.replication,
            "shards": cluster.shards,
        }
        self._steps = [
            step for step in (*steps, {"shards": 16}) if all(n > begun[field] for field, n in step.items())
        ]

    @property
    def is_finished(self) -> bool:
        return not self._steps

    def begin(self, now_s: float) -> Fault | None:
        if not self._steps or not self._healthy():
            return None
        step = self._steps[0]
        if "nodes" in step:
            joined = [self._nodes.join() for _ in range(step["nodes"] - len(self.cluster.names))]
            fault: Fault | None = self._note(step, now_s, *joined)
        else:
            fault = self._set(step, now_s)
        if fault is not None:
            self._steps.pop(0)
        return fault
