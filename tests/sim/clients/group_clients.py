"""Clients of a few keys in one shard: batches write some of the keys, and scans read them all.

All pages of a scan must show the same state of the shard.
"""

import json
from random import Random
from typing import Any

from chaos.history import History, Operation, Outcome
from kvstore.base.http.messages import Response
from tests.sim.clients.caller import Ask, Attempt, Caller, parse
from tests.sim.clients.key_clients import RESULT_FIELDS
from tests.sim.world.cluster import SimCluster

GROUP = [f"{{g}}{number}" for number in range(4)]
PAGE = 3
LONG_HISTORY = 100_000
"""No run has this many revisions in a shard."""
_UNSURE = (500, 504)
_NOT_DONE = (429, 503, 507)

type Write = tuple[str, str, dict[str, Any] | None]
"""Kind, key and argument."""


class GroupClient(Caller):
    def __init__(self, cluster: SimCluster, number: int, history: History, rng: Random) -> None:
        super().__init__(cluster, number, rng)
        self.history = history
        self.value = 0
        self.loyalty = 0.5
        self.is_reader = True
        self.written: set[str] = set()
        """The keys of this client's acknowledged writes."""
        self.wrong: list[str] = []

    def ask_next(self) -> None:
        if self.may_only_read() or self.rng.random() < 0.5:
            self._scan()
        else:
            self._write()

    # ---- scans -----------------------------------------------------------------------------------

    def _scan(self) -> None:
        operation = self.history.invoke(self.number, "scan", "", {"keys": GROUP}, self.world.now)
        limit = self.rng.choice((PAGE, 100))
        self._page(operation, f"/v1/kv?prefix=%7Bg%7D&limit={limit}", {})

    def _page(self, operation: Operation, target: str, found: dict[str, Any]) -> None:
        def answered(outcome: Outcome, response: Response | None) -> None:
            page = self.page_of(response)
            if page is None:
                self.history.complete(operation, "refused", self.world.now)
                self.finished()
                return
            for item in page["items"]:
                found[item["key"]] = {"value": item["value"], "revision": item["revision"]}
            if page["next"] is not None:
                self._page(operation, f"/v1/kv?limit={PAGE}&cursor={page['next']}", found)
                return
            self.history.complete(operation, "ok", self.world.now, {"items": found})
            self.finished()

        Attempt(self, Ask("GET", target, {}), answered).send()

    def page_of(self, response: Response | None) -> Any:
        """The page in an answer, or None. A scan may be refused only if the shards keep little history."""
        if response is None:
            return None
        may_be_compacted = self.cluster.config.history.revisions < LONG_HISTORY
        if response.status != 200 and not (response.status == 410 and may_be_compacted):
            self.wrong.append(f"a scan was answered {response.status} {response.body!r}")
        return parse(response.body) if response.status == 200 else None

    # ---- batches ---------------------------------------------------------------------------------

    def _write(self) -> None:
        writes: list[Write] = []
        for key in self.rng.sample(GROUP, self.rng.randint(1, 3)):
            self.value += 1
            value = {"value": f"{self.number}-{self.value}"}
            writes.append(("delete", key, None) if self.rng.random() < 0.25 else ("put", key, value))
        self.send_batch(writes)

    def send_batch(self, writes: list[Write]) -> None:
        operations = [self.history.invoke(self.number, *write, self.world.now) for write in writes]
        ops = [{"op": kind, "key": key, **(argument or {})} for kind, key, argument in writes]
        body = json.dumps({"ops": ops}).encode()

        def answered(outcome: Outcome, response: Response | None) -> None:
            results = parse(response.body)["results"] if response is not None else [None] * len(operations)
            for operation, result in zip(operations, results, strict=True):
                operation.node = attempt.node
                self._complete(operation, outcome, result, attempt.was_unknown)
            self.finished()

        attempt = Attempt(
            self, Ask("POST", "/v1/batch", {"Content-Type": "application/json"}, body), answered
        )
        attempt.send()

    def _complete(
        self, operation: Operation, outcome: Outcome, result: dict[str, Any] | None, was_unknown: bool
    ) -> None:
        """Record the outcome of one operation of a batch."""
        now = self.world.now
        if result is None or result["status"] in _UNSURE:
            self.history.complete(operation, outcome if result is None else "unknown", now)
        elif result["status"] in _NOT_DONE:
            self.history.complete(operation, "unknown" if was_unknown else "refused", now)
        else:
            names = RESULT_FIELDS[operation.kind]
            self.history.complete(operation, "ok", now, {name: result[name] for name in names})
            self.written.add(operation.key)

    def check(self) -> list[str]:
        return self.wrong
