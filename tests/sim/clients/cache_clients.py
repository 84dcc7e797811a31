"""Clients of a cache in the nodes' memory. After a miss they load and put the entry, as applications do."""

from random import Random
from typing import Any

from chaos.checkers.caches import check_caches
from chaos.history import History, Outcome
from kvstore.base.http.messages import Response
from kvstore.types import ShardId
from tests.sim.clients.caller import Ask, Attempt, Caller, parse
from tests.sim.world.cluster import SimCluster

FILL = {"KV-Fill": "1"}
CACHE = "/v1/caches/pages"
_JSON = {"Content-Type": "application/json"}


class CacheAttempt(Attempt):
    """An attempt that also ends on cache-specific refusals. An earlier copy may still have been applied."""

    def _on_answer(self, response: Response | None, number: int) -> None:
        is_current = not self.is_over and number == self.number
        if is_current and response is not None and (is_too_old(response) or has_no_cache(response)):
            self._end("unknown" if self.was_unknown else "refused", response)
        else:
            super()._on_answer(response, number)


def is_too_old(response: Response) -> bool:
    return response.status == 504 and parse(response.body).get("reason") == "session-unknown"


def is_declined(response: Response) -> bool:
    return response.status == 412 or parse(response.body).get("kept") is False


def has_no_cache(response: Response) -> bool:
    """Whether the cache has not been created yet."""
    return response.status == 404 and parse(response.body)["code"] == "not-found"


class CacheClient(Caller):
    def __init__(self, cluster: SimCluster, number: int, rng: Random) -> None:
        super().__init__(cluster, number, rng)
        self.own = History()
        self.crowd: list[CacheClient] = []
        """All cache clients; set only in the client that checks their histories."""
        self.keys = ["k0", "k1", "k2"]
        self.missed: str | None = None
        self.fill_token: str | None = None
        self.missed_at = 0.0
        self.epochs: dict[ShardId, str] = {}
        """The latest known cache epoch of each shard's leader."""
        self.value = 0
        self.makes_caches = True
        """Whether the client sometimes writes the cache's definition, which empties the cache."""

    def ask_next(self) -> None:
        rng, missed, self.missed = self.rng, self.missed, None
        draw = rng.random()
        if draw < 0.02 and self.makes_caches:
            ask = Ask("PUT", CACHE, _JSON, b'{"capacity":"64KiB"}')
            Attempt(self, ask, lambda outcome, response: self.finished()).send()
        elif missed is not None and self.fill_token is not None and draw < 0.8:
            load_s = rng.uniform(0, 2) if draw < 0.4 else 0
            self.world.after(load_s, self._ask, "put", missed, self.fill_token)
        elif missed is not None:
            self._ask("put", missed)
        else:
            kind = "get" if draw < 0.6 else "put" if draw < 0.97 else "delete"
            self._ask(kind, rng.choice(self.keys))

    def _ask(self, kind: str, key: str, fill_token: str | None = None) -> None:
        argument, body, headers, target = None, b"", dict(FILL), f"{CACHE}/{key}"
        shard = self.cluster.shard_of(f"_cached/pages/{key}")
        if kind == "put":
            self.value += 1
            argument = {"value": f"{self.number}-{self.value}"}
            body = argument["value"].encode()
            headers = {"KV-Since": self._epoch_of(shard)} if self.is_identified else {}
            if fill_token is not None:
                argument["loaded"] = self.missed_at
                target += f"?fill_token={fill_token}"
        operation = self.own.invoke(self.number, f"cached-{kind}", key, argument, self.world.now)

        def done(outcome: Outcome, response: Response | None) -> None:
            result: dict[str, Any] | None = None
            if response is not None:
                self.epochs[shard] = response.headers.get("KV-Clock", self._epoch_of(shard))
            if fill_token and response is not None and outcome == "ok" and is_declined(response):
                self.cluster.states["cache fill outdated"] += b"deleted since" in response.body
                outcome = "unknown"  # an earlier copy may have been stored
            if response is not None and outcome == "ok":
                result = self._read(kind, key, response)
            self.own.complete(operation, outcome, self.world.now, result)
            self.finished()

        CacheAttempt(self, Ask(kind.upper(), target, headers, body), done).send()

    def _epoch_of(self, shard: ShardId | None) -> str:
        """A client that has not heard of a split yet sends what it has noted for the parent."""
        if shard is None:
            return "0"
        return self.epochs.get(shard) or self._epoch_of(self.cluster.shard_map.parent_of(shard))

    def _read(self, kind: str, key: str, response: Response) -> dict[str, Any] | None:
        assert response.status in (200, 404), (kind, response.status, response.body)
        if kind != "get":
            return None
        if response.status == 404:
            self.missed, self.missed_at = key, self.world.now
            self.fill_token = parse(response.body).get("fill_token")
            self.cluster.states["cache missed"] += 1
            return None
        self.cluster.states["cache hit"] += 1
        return {"value": response.body.decode()}

    def check(self) -> list[str]:
        return check_caches(operation for client in self.crowd for operation in client.own.operations)
