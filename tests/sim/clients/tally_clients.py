"""Clients of counters in many shards: a batch increments several, and a scan lists them in small pages.

A batch that is repeated after a split meets other shards than its first copy did, and so does the next page
of a scan.
"""

from random import Random

from chaos.history import History, Outcome
from kvstore.base.http.messages import Response
from tests.sim.clients.caller import Ask, Attempt
from tests.sim.clients.group_clients import GroupClient
from tests.sim.world.cluster import SimCluster

COUNTERS = [f"tally{number}" for number in range(24)]
PAGE = 5


class TallyClient(GroupClient):
    def __init__(self, cluster: SimCluster, number: int, history: History, rng: Random) -> None:
        super().__init__(cluster, number, history, rng)
        self.is_reader = False

    def ask_next(self) -> None:
        if self.rng.random() < 0.15:
            self._list(f"/v1/kv?prefix=tally&limit={PAGE}", [], {*self.written})
        else:
            keys = self.rng.sample(COUNTERS, self.rng.randint(2, 6))
            self.send_batch([("incr", key, {"by": 1}) for key in keys])

    def _list(self, target: str, listed: list[str], expected: set[str]) -> None:
        def answered(outcome: Outcome, response: Response | None) -> None:
            page = self.page_of(response)
            if page is not None:
                listed.extend(item["key"] for item in page["items"])
                if page["next"] is not None:
                    self._list(f"/v1/kv?limit={PAGE}&cursor={page['next']}", listed, expected)
                    return
                if listed != sorted({*listed, *expected}):
                    self.wrong.append(f"a scan lists {listed}, and {sorted(expected)} existed before it")
            self.finished()

        Attempt(self, Ask("GET", target, {}), answered).send()
