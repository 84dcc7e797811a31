"""Scans of a bank, while tellers change it by transactions across shards.

Every state of the bank has these properties, so every default scan must show them:

- the accounts add up to 0, and each receipt has its copy;
- each teller's `done` counts at least the transfers that were acknowledged before the scan began;
- each teller's `done` equals its `twin`, which has the same hash tag;
- each teller's `source` is at most its `seen`: it raises `source` only after a transaction that has read
  `source` and raised `seen`.

Some scans read only the hash tag of one teller. A watch from the scan's position must then go on from exactly
that state. Stale scans only have to succeed.
"""

import json
from collections import Counter
from collections.abc import Callable
from random import Random
from typing import Any
from urllib.parse import quote

from chaos.history import Outcome
from kvstore.base.encoding import api
from kvstore.base.http.messages import Response
from tests.sim.clients.caller import Ask, Attempt, Caller, parse
from tests.sim.clients.watch_clients import Link
from tests.sim.world.cluster import SimCluster

BANK, RECEIPTS = "bank/", "bank/receipt/"
ACCOUNTS = [f"{BANK}account/{number}" for number in range(12)]
STEPS = 3
"""The requests of each teller beside one scan. Tellers rest in between, to save processor time."""
REST_S = 1.0
WATCH_S = 0.15

type Items = dict[str, dict[str, Any]]


def bank_clients(cluster: SimCluster, first_number: int, rng: Random) -> list[Caller]:
    tellers = [Teller(cluster, first_number + each, Random(rng.random())) for each in range(1, 5)]
    return [Auditor(cluster, first_number, Random(rng.random()), tellers), *tellers]


class Teller(Caller):
    """Works only when the auditor asks it to."""

    def __init__(self, cluster: SimCluster, number: int, rng: Random) -> None:
        super().__init__(cluster, number, rng)
        self.tagged = f"{BANK}{{teller-{number}}}/"
        self.done, self.twin = f"{self.tagged}done", f"{self.tagged}twin"
        self.source, self.seen = f"{BANK}source/{number}", f"{BANK}seen/{number}"
        self.acknowledged = 0
        self._steps_left = self._receipt_count = 0

    def start(self) -> None:
        pass

    def work(self) -> None:
        is_idle, self._steps_left = not self._steps_left, STEPS
        if is_idle:
            self.world.after(self.rng.uniform(0, 0.02), self.ask_next)

    def finished(self) -> None:
        self._steps_left = 0 if self.is_stopped or self.may_only_read() else self._steps_left - 1
        if self._steps_left:
            self.ask_next()

    def ask_next(self) -> None:
        if self.rng.random() < 0.7:
            self._transfer()
        else:
            self._txn([{"op": "get", "key": self.source}, _incr(self.seen)], self._overwrite)

    def _transfer(self) -> None:
        giver, taker = self.rng.sample(ACCOUNTS, 2)
        self._receipt_count += 1
        receipt = f"{RECEIPTS}{self.number}-{self._receipt_count % 3}"
        change = self.rng.choice(({"op": "put", "value": str(self._receipt_count)}, {"op": "delete"}))
        receipts = [{**change, "key": key} for key in (receipt, f"{receipt}/copy")]

        def acknowledged() -> None:
            self.acknowledged += 1
            self.finished()

        self._txn(
            [_incr(giver, -1), _incr(taker), _incr(self.done), _incr(self.twin), *receipts], acknowledged
        )

    def _overwrite(self) -> None:
        other = [_incr(self.rng.choice(ACCOUNTS), 0)] if self.rng.random() < 0.5 else []
        self._txn([_incr(self.source), *other], self.finished)

    def _txn(self, ops: list[dict[str, Any]], committed: Callable[[], None]) -> None:
        def done(outcome: Outcome, response: Response | None) -> None:
            assert response is None or response.status in (200, 409), response
            (committed if response is not None and response.status == 200 else self.finished)()

        body = json.dumps({"then": ops}).encode()
        Attempt(self, Ask("POST", "/v1/txn", {"Content-Type": "application/json"}, body), done).send()


class Auditor(Caller):
    """Scans and counts, each page at another node, and watches from there."""

    def __init__(self, cluster: SimCluster, number: int, rng: Random, tellers: list[Teller]) -> None:
        super().__init__(cluster, number, rng)
        self.tellers = tellers
        self.wrong: list[str] = []
        self.arrives_at = 0.0
        self._is_promised = False
        """Whether the current scan must show one state."""
        self._floors: dict[str, int] = {}
        self._query = self._position = ""
        self._items: Items = {}
        self._link: Link | None = None
        self._watches_left = 0

    def check(self) -> list[str]:
        return self.wrong

    def finished(self) -> None:
        self.world.after(self.rng.uniform(0, REST_S), super().finished)

    def ask_next(self) -> None:
        for teller in self.tellers:
            teller.work()
        self.world.after(self.rng.uniform(0.005, 0.04), self._begin)

    # ---- scans -----------------------------------------------------------------------------------

    def _begin(self) -> None:
        consistency = self.rng.choice(("linearizable", "linearizable", "linearizable", "lease", "stale"))
        self._is_promised = consistency != "stale"
        self._floors = {teller.done: teller.acknowledged for teller in self.tellers}
        self._items, draw = {}, self.rng.random()
        options = f"&consistency={consistency}&limit={self.rng.choice((8, 16, 100))}"
        if draw > 0.85:
            teller = self.rng.choice(self.tellers)
            self._floors, self._query = {teller.done: teller.acknowledged}, f"prefix={quote(teller.tagged)}"
            self._read(f"{self._query}&consistency={consistency}&limit=1", "")
            return
        if draw < 0.2:
            self._get(f"prefix={RECEIPTS}&count_only=1{options}", self._on_count)
            return
        if draw < 0.4 and self._is_promised:
            own = [key for each in self.tellers for key in (each.done, each.twin, each.source, each.seen)]
            self._query = "&".join(f"key={quote(key)}" for key in [*ACCOUNTS, *own])
        else:
            self._query = f"prefix={BANK}"
            options += f"&order={self.rng.choice(('asc', 'desc'))}"
        self._read(self._query + options, "")

    def _get(self, query: str, answered: Callable[[Any], None]) -> None:
        def done(outcome: Outcome, response: Response | None) -> None:
            if response is not None and response.status == 200:
                answered(parse(response.body))
                return
            # Like a get, a scan ends with 409 if a transaction holds one of its keys until its deadline.
            if response is not None and response.status not in (409, 410):
                self.wrong.append(f"a scan was answered {response.status} {parse(response.body)['code']}")
            self.finished()

        Attempt(self, Ask("GET", f"/v1/kv?{query}", {}), done).send()

    def _on_count(self, page: Any) -> None:
        if self._is_promised and page["count"] % 2:
            self.wrong.append(f"a count has half a transaction: {page['count']} receipts and copies")
        self.finished()

    def _read(self, query: str, cursor: str) -> None:
        def answered(page: Any) -> None:
            self._items |= {item["key"]: item for item in page["items"]}
            self._position = self._position if cursor else page["pos"]
            if page["next"] is not None:
                self._read(query, f"&cursor={page['next']}")
                return
            if self._is_promised:
                self.cluster.states["scan of the bank"] += 1
                entries = api.unseal("pos", self._position)
                self.cluster.states["scan with revisions ahead"] += any(
                    type(each) is list for each in entries
                )
                self.wrong += self._faults()
            self._watches_left = 2
            self._watch()

        self._get(query + cursor, answered)

    def _faults(self) -> list[str]:
        values = Counter({key: int(item["value"]) for key, item in self._items.items()})
        faults = []
        if total := sum(values[key] for key in ACCOUNTS):
            faults.append(f"a scan shows half a transfer: the accounts sum up to {total}")
        for key in {key.removesuffix("/copy"): None for key in values if key.startswith(RECEIPTS)}:
            if values[key] != values[f"{key}/copy"]:
                faults.append(f"a scan shows half a transfer: {key} differs from its copy")
        for key, floor in self._floors.items():
            if values[key] < floor:
                faults.append(f"a scan lacks an acknowledged transfer: {key} is {values[key]}, not {floor}")
        for teller in self.tellers:
            if values[teller.done] != values[teller.twin]:
                faults.append(f"a scan shows half a transfer: {teller.done} differs from its twin")
            if values[teller.source] > values[teller.seen]:
                faults.append(f"a scan lacks the transaction that read {teller.source} before it changed")
        return faults

    # ---- watches ---------------------------------------------------------------------------------

    def _watch(self) -> None:
        """The first watch hangs up after its first change, and the second resumes there."""
        process = self.cluster.processes.get(self.node())
        if process is None or not self._watches_left:
            self.finished()
            return
        self._watches_left -= 1
        link = self._link = Link(self, process, 1_000_000)
        target = f"/v1/watch?{self._query}&prev=1&from={self._position}"
        link.request = self.cluster.open(process, "GET", target, {}, link)
        self.world.after(WATCH_S, self.ended, link)

    def answered(self, link: Link, status: int) -> None:
        if status not in (410, 429, 503, 504):
            self.wrong.append(f"a watch after a scan was answered {status}")
        self.ended(link)

    def ended(self, link: Link) -> None:
        if link is self._link:
            self._link = None
            link.hang_up()
            self._watch()

    def read(self, link: Link, piece: bytes) -> None:
        for line in map(parse, piece.splitlines()):
            if link is not self._link:
                return
            if line["type"] == "compacted":
                self._watches_left = 0
                self.ended(link)
                return
            self._position = line["pos"]
            if line["type"] in ("put", "delete"):
                self._apply(line)
                if self._watches_left:
                    self.ended(link)

    def _apply(self, change: dict[str, Any]) -> None:
        key = change["key"]
        had, replaced = (
            (item or {}).get("revision") for item in (self._items.pop(key, None), change["prev"])
        )
        if had != replaced:
            told = f"revision {change['revision']} of {key} replaces {replaced}, but the client has {had}"
            self.wrong.append(f"a watch after a scan repeats or misses a change: {told}")
        if change["type"] == "put":
            self._items[key] = change


def _incr(key: str, by: int = 1) -> dict[str, Any]:
    return {"op": "incr", "key": key, "by": by}
