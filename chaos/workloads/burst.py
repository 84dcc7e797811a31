"""Bursts of large writes, more than a leader keeps in its log.

Each write is sent once, and its key is read after the burst. The linearizability checker then finds a value
whose write was refused as not applied. The history has a short name for each value.
"""

import asyncio
import json
from collections.abc import Sequence
from functools import partial
from urllib.parse import quote

from chaos.callers import Caller
from chaos.exchange import Lost, NotSent, Reply
from chaos.history import Operation, Outcome
from chaos.workloads.base import FinalRead, Workload
from kvstore.errors import BY_CODE, NotApplied, Overloaded

KEYS = [f"{{burst}}/{number}" for number in range(96)]
VALUE_BYTES = 128 << 10
TIMEOUTS_MS = (10, 50, 250, 4000)
"""On a machine of any speed, some of these are too short for the write queue."""


class Burst(Workload):
    """One client overloads a shard with large writes, while the others write and read small values."""

    name = "burst"

    async def step(self, caller: Caller) -> None:
        if caller.number:
            await caller.put(self.keys.draw(caller), self.keys.value())
            await self.read(caller)
            return
        node = caller.choose_node()
        await asyncio.gather(*(self._put(caller, node, key) for key in KEYS))
        for key in KEYS:
            if (await _get(key, caller)).outcome != "ok":
                break

    async def _put(self, caller: Caller, node: str, key: str) -> None:
        name, timeout_ms = self.keys.value(), caller.rng.choice(TIMEOUTS_MS)
        headers, value = {"KV-Timeout": f"{timeout_ms}ms"}, name.ljust(VALUE_BYTES).encode()
        operation, connection = caller.begin("put", key, {"value": name}), caller.connect(node)
        try:
            reply = await connection.request("PUT", _path(key), headers, value, caller.timeout_s)
        except (NotSent, Lost) as failure:
            caller.complete(operation, "refused" if isinstance(failure, NotSent) else "unknown")
            return
        finally:
            connection.close()
        if reply.status < 300:
            caller.complete(operation, "ok", {})
        else:
            code = json.loads(reply.body)["code"]
            outcome: Outcome = "refused" if issubclass(BY_CODE[code], NotApplied) else "unknown"
            caller.complete(operation, outcome, error=code)

    def final_reads(self) -> list[FinalRead]:
        return [*super().final_reads(), *(partial(_get, key) for key in KEYS)]

    def doubts(self, history: Sequence[Operation]) -> list[str]:
        errors = {each.error for each in history if each.returned and each.kind == "put" and each.key in KEYS}
        wanted = {"": "no large write succeeded", Overloaded.code: "no large write was refused for overload"}
        return [doubt for error, doubt in wanted.items() if error not in errors]


async def _get(key: str, caller: Caller) -> Operation:
    return await caller.call("get", key, None, "GET", _path(key), _named, is_write=False)


def _named(reply: Reply) -> dict[str, str] | None:
    return None if reply.status == 404 else {"value": reply.body.rstrip().decode()}


def _path(key: str) -> str:
    return f"/v1/kv/{quote(key)}"
