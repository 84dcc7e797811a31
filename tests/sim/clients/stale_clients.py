"""A client that increments a counter, and checks the age of stale reads against the increments."""

from random import Random

from chaos.history import History, Outcome
from kvstore.base.http.messages import Response
from tests.sim.checks.pace import DRIFT_MAX
from tests.sim.clients.caller import Ask, Attempt
from tests.sim.clients.key_clients import Client
from tests.sim.world.cluster import SimCluster

KEY = "count-stale"
BOUNDS_S = (None, 0.05, 0.3, 1.0, 3.0)
SLACK_S = 0.01


class StaleClient(Client):
    def __init__(self, cluster: SimCluster, number: int, history: History, rng: Random) -> None:
        super().__init__(cluster, number, history, rng, [KEY])
        self.read_share, self.is_identified = 0.0, True
        self._reads: list[tuple[float, int, str]] = []
        """A time at which each answer claims to have been current, its count, and its description."""
        self._wrong: list[str] = []

    def ask_next(self) -> None:
        if self.rng.random() < 0.35:
            super().ask_next()
            return
        began_at, bound_s = self.world.now, self.rng.choice(BOUNDS_S)

        def done(_: Outcome, response: Response | None) -> None:
            if response is not None:
                assert response.status in (200, 404), response
                age_s = float(response.headers.get("KV-Staleness", 0))
                what = f"a stale read at {attempt.node} from {began_at:.3f} with an age of {age_s} s"
                count = int(response.body) if response.status == 200 else 0
                self._reads.append((began_at - age_s / (1 - DRIFT_MAX) - SLACK_S, count, what))
                self.cluster.count("stale_reads")
                if bound_s is not None and age_s > bound_s + 0.001:
                    self._wrong.append(f"{what} exceeds its bound of {bound_s} s")
            self.finished()

        bound = "" if bound_s is None else f"&max_staleness={bound_s}s"
        attempt = Attempt(self, Ask("GET", f"/v1/kv/{KEY}?consistency=stale{bound}", {}), done)
        attempt.send()

    def check(self) -> list[str]:
        increments = [
            (each.returned, each.result["value"])
            for each in self.history.operations
            if (each.key, each.kind, each.outcome) == (KEY, "incr", "ok")
        ]
        return self._wrong + [
            f"{what} misses a write of {min(missed):.3f}"
            for current_at, count, what in self._reads
            if (missed := [at for at, value in increments if value > count and self._due_at(at) < current_at])
        ]

    def _due_at(self, written_at: float) -> float:
        """A leader whose clock has jumped dates its messages too late, until it hears its peers' clocks."""
        return written_at + sum(seconds for at, seconds in self.cluster.clock_jumps if at <= written_at)
