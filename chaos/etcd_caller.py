"""A client of the chaos runs that uses the etcd port, by JSON.

An increment is a read and a conditional write, and no write has an identity.
"""

import asyncio
import json
from collections.abc import Sequence
from typing import Any

from chaos.callers import BACKOFF_S, Caller, End
from chaos.etcd_requests import Json, calls_of, outcome_of
from chaos.exchange import Lost, NotSent
from chaos.history import Operation, Outcome

WORKLOADS = ("register", "cas", "counter", "watch")
"""The workloads that need only the operations below."""

_PATHS = {"Range": "range", "Put": "put", "DeleteRange": "deleterange", "Txn": "txn"}


class _GivenUp(Exception):
    def __init__(self, outcome: Outcome, error: str) -> None:
        self.outcome, self.error = outcome, error


class EtcdCaller(Caller):
    """etcd's requests have no identity, so a write is sent again only if it was certainly not applied."""

    async def put(
        self, key: str, value: str, *, if_revision: int | None = None, if_absent: bool = False
    ) -> Operation:
        condition = {"if_absent": True} if if_absent else {"if_revision": if_revision} if if_revision else {}
        return await self._perform("put", key, {"value": value, **condition})

    async def delete(self, key: str) -> Operation:
        return await self._perform("delete", key, None)

    async def incr(self, key: str, by: int = 1) -> Operation:
        return await self._perform("incr", key, {"by": by})

    async def get(self, key: str) -> Operation:
        return await self._perform("get", key, None)

    async def scan(self, prefix: str, keys: Sequence[str]) -> Operation:
        return await self._perform("scan", prefix, {"keys": list(keys)})

    async def _perform(self, kind: str, key: str, argument: Any) -> Operation:
        operation = self.begin(kind, key, argument)
        calls, deadline = calls_of(kind, key, argument), self._now() + self.timeout_s
        try:
            call = next(calls)
            while True:
                call = calls.send(await self._send(*call, deadline))
        except StopIteration as stop:
            outcome, result = stop.value
            return self._complete(operation, End(None, outcome, "", self._node), result)
        except _GivenUp as failure:
            return self._complete(operation, End(None, failure.outcome, failure.error, self._node), None)

    async def _send(self, method: str, request: Json, deadline: float) -> Json:
        path, body, error = f"/v3/kv/{_PATHS[method]}", json.dumps(request).encode(), "deadline"
        while (remaining_s := deadline - self._now()) > 0.001:
            if self._node not in self._endpoints:
                self._node = self.choose_node()
            outcome: Outcome | None
            try:
                reply = await self._connected(self._node).request("POST", path, {}, body, remaining_s)
            except NotSent as failure:
                outcome, error = "refused", f"not sent: {failure}"
            except Lost as failure:
                outcome, error = "unknown", f"lost: {failure}"
            else:
                response: Json = json.loads(reply.body)
                if reply.status == 200:
                    return response
                outcome = outcome_of(error := response["message"])
                if outcome is None:
                    self.unexpected[f"{method} {reply.status} {error}"] += 1
            if outcome != "refused" and method != "Range":
                raise _GivenUp("unknown", error)
            self._node = self.choose_node()
            await asyncio.sleep(self.rng.uniform(*BACKOFF_S))
        raise _GivenUp("refused", error)
