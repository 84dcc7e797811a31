"""A cache in the nodes' memory, used cache-aside: a client that gets a miss puts the entry."""

import json
from collections.abc import Sequence
from urllib.parse import quote

from chaos.callers import Caller
from chaos.checkers.caches import check_caches, check_hits
from chaos.exchange import Reply
from chaos.history import Operation
from chaos.workloads.base import FinalRead, Workload

CACHE = "/v1/caches/chaos"
TOO_OLD = frozenset({"outcome-unknown"})


class Cache(Workload):
    """Gets and puts of cached entries. No older value comes back, and nine of ten gets are hits."""

    name = "cache"

    async def set_up(self, caller: Caller) -> None:
        body = json.dumps({"capacity": "16MiB", "policy": "sieve"}).encode()
        headers = {"Content-Type": "application/json"}
        await caller.call("cache", "", None, "PUT", CACHE, _nothing, headers=headers, body=body)

    async def step(self, caller: Caller) -> None:
        key, draw = self.keys.draw(caller), caller.rng.random()
        if draw < 0.8:
            await self._get_or_put(caller, key)
        elif draw < 0.99:
            await self._put(caller, key)
        else:
            await caller.call("cached-delete", key, None, "DELETE", _path(key), _nothing)
            await self._put(caller, key)

    async def read(self, caller: Caller) -> None:
        await self._get_or_put(caller, self.keys.draw(caller))

    async def _get_or_put(self, caller: Caller, key: str) -> None:
        found = await get(caller, key)
        if found.outcome == "ok" and found.result is None:
            await self._put(caller, key)

    async def _put(self, caller: Caller, key: str) -> None:
        value = self.keys.value()
        await put(caller, key, value)

    def final_reads(self) -> list[FinalRead]:
        return [_getter(key) for key in self.keys.all()]

    def check(self, history: Sequence[Operation]) -> list[str]:
        return check_caches(history) + check_hits(history)


async def get(caller: Caller, key: str) -> Operation:
    def parse(reply: Reply) -> dict[str, str] | None:
        return None if reply.status == 404 else {"value": reply.body.decode()}

    return await caller.call("cached-get", key, None, "GET", _path(key), parse, is_write=False)


async def put(caller: Caller, key: str, value: str) -> Operation:
    """Put an entry. A put refused as too old has an unknown outcome if an earlier attempt was lost."""
    argument, body = {"value": value}, value.encode()
    return await caller.call(
        "cached-put", key, argument, "PUT", _path(key), _nothing, body=body, conflicts=TOO_OLD
    )


def _nothing(reply: Reply) -> None:
    return None


def _path(key: str) -> str:
    return f"{CACHE}/{quote(key, safe='')}"


def _getter(key: str) -> FinalRead:
    return lambda caller: get(caller, key)
