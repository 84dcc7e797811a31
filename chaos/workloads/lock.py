"""Locks: acquired, waited for, kept alive, released or abandoned."""

import asyncio
import json
from collections.abc import Sequence
from typing import Any
from urllib.parse import quote

from chaos.callers import Caller
from chaos.checkers.locks import check_locks, holders_seen
from chaos.exchange import Reply
from chaos.history import Operation
from chaos.workloads.base import FinalRead, Workload

TTL_S = 3.0
NAMES = 6
LOCKED = frozenset({"locked"})
FINAL_TRIES = 15


class Lock(Workload):
    """A few contended locks. Fences grow, holders never overlap, and no lock is lost early."""

    name = "lock"
    permits = 1

    def __init__(self) -> None:
        super().__init__()
        self._names = [f"{self.name}-{number}" for number in range(NAMES // self.permits)]

    async def step(self, caller: Caller) -> None:
        name, draw = caller.rng.choice(self._names), caller.rng.random()
        wait_s = caller.rng.choice((0.0, 0.0, 0.3, 1.5))
        taken = await acquire(caller, name, wait_s, self.permits)
        if taken.outcome != "ok" or taken.result is None:
            return
        token = taken.result["token"]
        for _ in range(caller.rng.choice((0, 0, 1, 3))):
            kept = await keep(caller, name, token)
            if kept.outcome == "ok" and not kept.result["is_held"]:
                return
            await asyncio.sleep(caller.rng.uniform(0, 0.1))
        if draw < 0.9:
            await release(caller, name, token)

    async def read(self, caller: Caller) -> None:
        await look(caller, caller.rng.choice(self._names))

    def final_reads(self) -> list[FinalRead]:
        return [_taker(name, self.permits) for name in self._names]

    def check(self, history: Sequence[Operation]) -> list[str]:
        return check_locks(history)


async def acquire(
    caller: Caller, name: str, wait_s: float, permits: int = 1, *, is_final: bool = False
) -> Operation:
    shared = {"permits": permits} if permits > 1 else {}
    argument: dict[str, Any] = {"ttl_s": TTL_S, "wait_s": wait_s, **shared}
    if is_final:
        argument["is_final"] = True
    body = json.dumps({"ttl": TTL_S, "wait": wait_s, **shared}).encode()
    return await caller.call(
        "acquire",
        name,
        argument,
        "POST",
        _path(name),
        _grant,
        headers={"Content-Type": "application/json"},
        body=body,
        conflicts=LOCKED | {"lock-lost"},
    )


async def keep(caller: Caller, name: str, token: str) -> Operation:
    return await caller.call(
        "keepalive",
        name,
        {"token": token},
        "PUT",
        f"{_path(name)}/{token}/keepalive",
        lambda reply: {"is_held": reply.status == 200},
    )


async def release(caller: Caller, name: str, token: str) -> Operation:
    return await caller.call(
        "release",
        name,
        {"token": token},
        "DELETE",
        f"{_path(name)}/{token}",
        lambda reply: {"is_released": reply.status == 200},
    )


async def free(caller: Caller, name: str, fence: int) -> Operation:
    target = f"{_path(name)}?fence={fence}"
    return await caller.call("free", name, {"fence": fence}, "DELETE", target, lambda _: None)


async def look(caller: Caller, name: str) -> Operation:
    return await caller.call("holder", name, None, "GET", _path(name), _seen, is_write=False)


def _grant(reply: Reply) -> dict[str, Any] | None:
    if reply.status != 200:
        return None
    content = json.loads(reply.body)
    return {"token": content["token"], "fence": content["fence"]}


def _seen(reply: Reply) -> dict[str, Any] | None:
    return holders_seen(json.loads(reply.body)) if reply.status == 200 else None


def _path(name: str) -> str:
    return f"/v1/locks/{quote(name, safe='')}"


def _taker(name: str, permits: int) -> FinalRead:
    """A final read that acquires the lock, to show that an abandoned lock expires."""

    async def take(caller: Caller) -> None:
        for turn in range(FINAL_TRIES):
            taken = await acquire(caller, name, 1.5, permits, is_final=turn == FINAL_TRIES - 1)
            if taken.outcome == "ok":
                return

    return take
