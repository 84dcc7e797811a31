"""Membership changes: nodes join and are removed while other faults are active.

`resize` leaves none of the original nodes. A removal that has not finished `heal_s` after the last fault
is a violation. Clients follow the changing membership.
"""

import json
import random
import time
import urllib.error
import urllib.request

from chaos.faults.nemesis import Fault, Nemesis
from chaos.targets.cluster import TargetError
from chaos.targets.local import LocalCluster

FEWEST, MOST, AT_ONCE = 3, 7, 2
ACCEPTED_S = 60.0
ASK_AGAIN_S = 0.5
ANSWER_S = 10.0


class Resize(Nemesis):
    """Nodes join in pairs up to 7; then all but the newest 3 (or --replication) are removed."""

    kind = "resize"

    def __init__(self, cluster: LocalCluster, rng: random.Random) -> None:
        super().__init__(cluster, rng)
        self._nodes = cluster

    def begin(self, now_s: float) -> Fault | None:
        if self._nodes.leaving():
            return None
        if len(self.cluster.names) < MOST:
            return self._fault(now_s, *(self._nodes.join() for _ in range(AT_ONCE)))
        going = self.cluster.names[: -max(FEWEST, self._nodes.replication)]
        for name in going:
            self._remove(name)
        fault = self._fault(now_s, *going)
        fault.effects = len(going)
        return fault

    def _remove(self, name: str) -> None:
        """Request the removal like `kvctl node rm`, until some node accepts. Does not wait for its end."""
        deadline, answer = time.monotonic() + ACCEPTED_S, "no answer"
        while time.monotonic() < deadline:
            asked = self.rng.choice(self._healthy() or self.cluster.names)
            request = urllib.request.Request(self.cluster.url(asked, f"/v1/nodes/{name}"), method="DELETE")
            try:
                with urllib.request.urlopen(request, timeout=ANSWER_S):
                    self._nodes.send_away(name)
                    return
            except urllib.error.HTTPError as error:
                answer = error.read().decode("utf-8", "replace")
            except OSError as error:
                answer = str(error)
            time.sleep(ASK_AGAIN_S)
        raise TargetError(f"{name} can not be removed: {answer}")

    def has_taken_effect(self, fault: Fault) -> bool:
        if fault.effects:
            return True
        fault.effects = sum(
            state == "member" for name, state in self._states().items() if name in fault.nodes
        )
        return fault.effects == len(fault.nodes)

    def _states(self) -> dict[str, str]:
        for name in self._healthy():
            try:
                return {row["id"]: row["state"] for row in self.cluster.get(name, "/v1/nodes")["nodes"]}
            except OSError, json.JSONDecodeError:
                continue
        return {}

    def end(self, fault: Fault, now_s: float) -> None:
        verb = "were asked to leave" if fault.nodes[0] in self._departing() else "joined"
        fault.proof = f"{fault.effects} nodes {verb}"
        fault.ended = now_s

    def _departing(self) -> set[str]:
        return {*self._nodes.leaving(), *self._nodes.removed}

    def settle(self, timeout_s: float) -> None:
        self.cluster.wait_until(
            lambda: not self._nodes.leaving(), timeout_s, f"{self._nodes.leaving()} are not removed"
        )
