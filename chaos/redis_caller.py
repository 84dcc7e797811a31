"""A client of the chaos runs that uses the Redis port.

Each command is sent alone, in MULTI or from a script, and some increments use WATCH. A few scripts also
write 15 MiB.
"""

import asyncio
from contextlib import suppress
from typing import Any

from chaos.callers import BACKOFF_S, Caller, End
from chaos.exchange import Lost, NotSent
from chaos.history import Operation, Outcome
from chaos.redis_requests import LARGE_SCRIPT, WAYS, Calls, Command, Way, calls_of, outcome_of

WORKLOADS = ("register", "counter", "queue", "group")
"""The workloads that need only the operations below."""
ASK_S = 0.5
LARGE_EVERY_S = (20.0, 600.0)
"""The shortest and the longest time between the large commands of one caller."""


class _Failed(Exception):
    def __init__(self, outcome: Outcome, error: str) -> None:
        self.outcome, self.error = outcome, error


class RedisCaller(Caller):
    """A Redis client cannot give its commands an identity, so it sends a write again only if it was certainly
    not applied."""

    _large_at: float | None = None

    async def put(
        self, key: str, value: str, *, if_revision: int | None = None, if_absent: bool = False
    ) -> Operation:
        assert if_revision is None, "Redis has no revisions"
        return await self.perform("put", key, {"value": value, **({"if_absent": True} if if_absent else {})})

    async def delete(self, key: str) -> Operation:
        return await self.perform("delete", key)

    async def incr(self, key: str, by: int = 1) -> Operation:
        return await self.perform("incr", key, {"by": by})

    async def get(self, key: str) -> Operation:
        return await self.perform("get", key)

    async def perform(self, kind: str, key: str, argument: Any = None) -> Operation:
        operation = self.begin(kind, key, argument)
        deadline, error = self._now() + self.timeout_s, "deadline"
        while self._now() < deadline:
            await self._find_node()
            node, calls = self._node, calls_of(kind, key, argument, self._choose_way())
            try:
                outcome, result = await self._attempt(node, calls, deadline)
                return self._complete(operation, End(None, outcome, "", node), result)
            except _Failed as failure:
                # The connection may still watch a key.
                self._connected(node).close()
                self._node, error = self.choose_node(), failure.error
                if failure.outcome == "unknown" and kind not in ("get", "lists", "group"):
                    return self._complete(operation, End(None, "unknown", error, node), None)
            await asyncio.sleep(self.rng.uniform(*BACKOFF_S))
        return self._complete(operation, End(None, "refused", error, self._node), None)

    def _choose_way(self) -> Way:
        is_due = self._large_at is not None and self._large_at <= self._now()
        if is_due or self._large_at is None:
            self._large_at = self._now() + self.rng.uniform(*LARGE_EVERY_S)
        return "large" if is_due else self.rng.choice(WAYS)

    async def _find_node(self) -> None:
        if self._node not in self._endpoints:
            self._node = self.choose_node()

    async def _attempt(self, node: str, calls: Calls, deadline: float) -> tuple[Outcome, Any]:
        try:
            reply = await self._send(node, next(calls), deadline, may_connect=True)
            while True:
                # A new connection would not have the watches of the old one.
                reply = await self._send(node, calls.send(reply), deadline, may_connect=False)
        except StopIteration as stop:
            return stop.value[0], stop.value[1]

    async def _send(self, node: str, commands: list[Command], deadline: float, may_connect: bool) -> Any:
        connection, errors = self._connected(node), list[str]()

        async def read(reader: asyncio.StreamReader) -> Any:
            return [await _read_reply(reader, errors) for _ in commands][-1]

        try:
            if not (may_connect or connection.is_open):
                raise NotSent("the connection was closed")
            reply = await connection.exchange(b"".join(map(_packed, commands)), read, deadline - self._now())
        except NotSent as failure:
            raise _Failed("refused", f"not sent: {failure}") from None
        except Lost as failure:
            raise _Failed("unknown", f"lost: {failure}") from None
        if not errors:
            return reply
        outcome = outcome_of(errors[0])
        if LARGE_SCRIPT in commands[-1] and errors[0].endswith("nothing was written"):
            # A fault has used up the script's time.
            outcome = "refused"
        if outcome is None:
            self.unexpected[f"{commands[-1][0]} {errors[0]}"] += 1
        raise _Failed(outcome or "unknown", errors[0])


class SentinelCaller(RedisCaller):
    """Asks for the master whenever it must connect. It stays at the node that it asked if that names none."""

    async def _find_node(self) -> None:
        await super()._find_node()
        connection, errors = self._connected(self._node), list[str]()
        if connection.is_open:
            return
        with suppress(NotSent, Lost):
            masters = await connection.exchange(
                b"SENTINEL MASTERS\r\n", lambda reader: _read_reply(reader, errors), ASK_S
            )
            connection.close()
            if not errors:
                fields = dict(zip(masters[0][::2], masters[0][1::2], strict=True))
                names = {address: name for name, address in self._endpoints.items()}
                self._node = names.get(f"{fields['ip']}:{fields['port']}", self._node)


def _packed(command: Command) -> bytes:
    words = [word.encode() for word in command]
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words)


async def _read_reply(reader: asyncio.StreamReader, errors: list[str]) -> Any:
    """Reads RESP2. Errors, at any depth, are appended to `errors`."""
    line = (await reader.readuntil(b"\r\n")).decode()
    kind, text = line[0], line[1:-2]
    if kind == "-":
        errors.append(text)
    if kind in "+-":
        return text
    if kind == ":":
        return int(text)
    if int(text) < 0:
        return None
    if kind == "$":
        return (await reader.readexactly(int(text) + 2))[:-2].decode()
    return [await _read_reply(reader, errors) for _ in range(int(text))]
