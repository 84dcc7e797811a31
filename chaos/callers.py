"""Clients of the chaos runs: each performs one operation at a time and records it in the history.

An *identified* caller retries a write at any node with the same request identity (session, sequence) until
its deadline, because the API applies such a write only once. Other callers retry a write only if it was
certainly not proposed, so their lost answers leave operations of unknown outcome for the checker.
"""

import asyncio
import json
import random
import secrets
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple
from urllib.parse import quote, urlencode

from chaos.exchange import Connection, Lost, NotSent, Reply
from chaos.history import History, Operation, Outcome

ATTEMPT_S = 4.0
"""Timeout of one attempt of a request that may be retried: a paused node never answers."""

BACKOFF_S = (0.02, 0.12)

type Piece = tuple[str, str, dict[str, Any] | None]
"""Kind, key and argument of one operation of a batch."""


class End(NamedTuple):
    """The end of a request: a reply to interpret, or just the outcome if no reply arrived."""

    reply: Reply | None
    outcome: Outcome
    error: str
    node: str
    is_doubtful: bool = False
    """An earlier attempt was lost, so the write may have been applied even if this reply denies it."""


class Caller:
    """One client. It uses only the node `pin`, or, if that is None, a random node after each failure.
    `endpoints` may change: a caller whose pinned node has left the cluster uses any other node."""

    def __init__(
        self,
        number: int,
        endpoints: Mapping[str, str],
        history: History,
        *,
        is_identified: bool = True,
        pin: str | None = None,
        timeout_s: float = 10.0,
    ) -> None:
        self.number = number
        self.rng = random.Random(number)
        self.unexpected: Counter[str] = Counter()
        """Counts of answers that must never occur: server errors, and refusals of valid requests."""
        self._history = history
        self._is_identified = is_identified
        self.timeout_s = timeout_s
        self.reads_by_lease = False
        self._endpoints = endpoints
        self._connections: dict[str, Connection] = {}
        self._pin = pin
        self._node = self.choose_node()
        self._session = secrets.token_hex(16)
        self._sequence = 0
        self._clocks: dict[str, str] = {}

    def close(self) -> None:
        for connection in self._connections.values():
            connection.close()

    # ---- operations ------------------------------------------------------------------------------

    async def put(
        self, key: str, value: str, *, if_revision: int | None = None, if_absent: bool = False
    ) -> Operation:
        argument: dict[str, Any] = {"value": value}
        headers = {"Content-Type": "text/plain"}
        if if_revision is not None:
            argument["if_revision"] = if_revision
            headers["If-Match"] = f'"{if_revision}"'
        if if_absent:
            argument["if_absent"] = True
            headers["If-None-Match"] = "*"
        return await self._write("put", key, argument, "PUT", _path(key), headers, value.encode())

    async def delete(self, key: str) -> Operation:
        return await self._write("delete", key, None, "DELETE", _path(key), {}, b"")

    async def incr(self, key: str, by: int = 1) -> Operation:
        body = json.dumps({"by": by}).encode()
        headers = {"Content-Type": "application/json"}
        return await self._write("incr", key, {"by": by}, "POST", f"{_path(key)}?op=incr", headers, body)

    async def get(self, key: str) -> Operation:
        operation = self._history.invoke(self.number, "get", key, None, self._now())
        query = "?consistency=lease" if self.reads_by_lease else ""
        end = await self._ask("GET", _path(key) + query, {}, b"", is_write=False)
        result = None
        if end.reply and end.reply.status == 200:
            result = {"value": end.reply.body.decode(), "revision": int(end.reply.headers["kv-revision"])}
        return self._complete(operation, end, result)

    async def scan(self, prefix: str, keys: Sequence[str]) -> Operation:
        """Read the keys with this prefix. `keys` lists all that the workload writes under the prefix."""
        operation = self._history.invoke(self.number, "scan", "", {"keys": list(keys)}, self._now())
        target = f"/v1/kv?{urlencode({'prefix': prefix, 'limit': len(keys) + 1})}"
        end = await self._ask("GET", target, {}, b"", is_write=False)
        result = None
        if end.reply and end.reply.status == 200:
            items = json.loads(end.reply.body)["items"]
            result = {"items": {item["key"]: _picked(item, "value", "revision") for item in items}}
        return self._complete(operation, end, result)

    async def batch(self, pieces: Sequence[Piece]) -> list[Operation]:
        """Send independent operations in one request, and record each separately in the history."""
        now = self._now()
        operations = [self._history.invoke(self.number, *piece, now) for piece in pieces]
        body = json.dumps({"ops": [_batched(*piece) for piece in pieces]}).encode()
        headers = {"Content-Type": "application/json", **self._identity("")}
        settled: dict[int, Any] = {}

        def settle(reply: Reply) -> bool:
            # Keep the first final result of each piece: a retry may find no leader for an applied piece.
            for number, result in enumerate(json.loads(reply.body)["results"]):
                if result["status"] not in _PASSING_STATUS:
                    settled.setdefault(number, result)
            return len(settled) == len(pieces)

        end = await self._ask("POST", "/v1/batch", headers, body, is_write=True, is_complete=settle)
        results: list[Any] = [None] * len(pieces)
        if end.reply and end.reply.status == 200:
            results = json.loads(end.reply.body)["results"]
        for number, (operation, result) in enumerate(zip(operations, results, strict=True)):
            self._complete_piece(operation, end, settled.get(number, result))
        return operations

    async def call(
        self,
        kind: str,
        key: str,
        argument: Any,
        method: str,
        target: str,
        parse: Callable[[Reply], Any],
        *,
        headers: Mapping[str, str] | None = None,
        body: bytes = b"",
        is_write: bool = True,
        conflicts: frozenset[str] = frozenset(),
    ) -> Operation:
        """Send any request and record it as one operation. `parse` extracts the result from the reply, which
        may be a 404. `conflicts` lists the error codes that are valid answers to this request, as 412 always
        is: the operation is then recorded as a conflict with that code as its error."""
        operation = self._history.invoke(self.number, kind, key, argument, self._now())
        own = {**(headers or {}), **(self._identity(key) if is_write else {})}
        end = await self._ask(method, target, own, body, is_write=is_write, conflicts=conflicts)
        result = None
        if end.reply:
            if "kv-clock" in end.reply.headers:
                self._clocks[key] = end.reply.headers["kv-clock"]
            result = parse(end.reply)
        return self._complete(operation, end, result)

    @property
    def node(self) -> str:
        """The node that this caller currently uses."""
        return self._node

    @property
    def nodes(self) -> list[str]:
        return list(self._endpoints)

    @property
    def address(self) -> str:
        return self._endpoints[self.choose_node()]

    @property
    def addresses(self) -> list[str]:
        """For the Python client: that of the pinned node, or else all, in random order."""
        if self._pin in self._endpoints:
            return [self.address]
        return self.rng.sample([*self._endpoints.values()], len(self._endpoints))

    def connect(self, node: str = "") -> Connection:
        """Open a separate connection, for a stream. The caller must close it."""
        return Connection(self._endpoints[node or self._node])

    def choose_node(self) -> str:
        """The pinned node if it still exists, else a random node."""
        names = list(self._endpoints)
        return self._pin if self._pin in names else self.rng.choice(names)

    def _connected(self, node: str) -> Connection:
        if node not in self._connections:
            self._connections[node] = Connection(self._endpoints[node])
        return self._connections[node]

    def begin(self, kind: str, key: str, argument: Any, process: int | None = None) -> Operation:
        """Record the start of an operation that does not use `call`; `complete` records its end. `process`
        attributes the operation to another client."""
        number = self.number if process is None else process
        return self._history.invoke(number, kind, key, argument, self._now())

    def complete(self, operation: Operation, outcome: Outcome, result: Any = None, error: str = "") -> None:
        self._history.complete(operation, outcome, self._now(), result, error)

    # ---- one request -----------------------------------------------------------------------------

    async def _write(
        self,
        kind: str,
        key: str,
        argument: dict[str, Any] | None,
        method: str,
        target: str,
        headers: dict[str, str],
        body: bytes,
    ) -> Operation:
        operation = self._history.invoke(self.number, kind, key, argument, self._now())
        end = await self._ask(method, target, {**headers, **self._identity(key)}, body, is_write=True)
        result = None
        if end.reply:
            if "kv-clock" in end.reply.headers:
                self._clocks[key] = end.reply.headers["kv-clock"]
            content = json.loads(end.reply.body)
            result = _picked(
                content, "revision", "version", "created", "deleted", "value", "current_revision"
            )
        return self._complete(operation, end, result)

    def _identity(self, key: str) -> dict[str, str]:
        if not self._is_identified:
            return {}
        self._sequence += 1
        own = str(self._sequence)
        identity = {"KV-Session": self._session, "KV-Sequence": own, "KV-Acked-Below": own}
        return identity | ({"KV-Since": self._clocks[key]} if key in self._clocks else {})

    async def _ask(
        self,
        method: str,
        target: str,
        headers: Mapping[str, str],
        body: bytes,
        *,
        is_write: bool,
        is_complete: Callable[[Reply], bool] = lambda reply: True,
        conflicts: frozenset[str] = frozenset(),
    ) -> End:
        deadline = self._now() + self.timeout_s
        partial: Reply | None = None
        may_repeat = self._is_identified or not is_write
        is_doubtful, error, attempt = False, "deadline", 0
        while (remaining := deadline - self._now()) > 0.001:
            attempt_s = min(remaining, ATTEMPT_S) if may_repeat else remaining
            if self._node not in self._endpoints:
                self._node = self.choose_node()
            node, own = self._node, {**headers, "KV-Timeout": f"{int(attempt_s * 1000)}ms"}
            attempt += 1
            if attempt > 1 and "KV-Session" in headers:
                own["KV-Attempt"] = str(attempt)
            try:
                reply = await self._connected(node).request(method, target, own, body, attempt_s + 0.5)
            except NotSent as failure:
                error = f"not sent: {failure}"
                # The node is down. Back off, or the clients would take the CPU that its restart needs.
                await asyncio.sleep(min(self.rng.uniform(*BACKOFF_S), max(0.0, deadline - self._now())))
            except Lost as failure:
                error, is_doubtful = f"lost: {failure}", is_doubtful or is_write
            else:
                code = "" if reply.status < 300 else _code(reply)
                if reply.status == 404 and code not in conflicts:
                    code = ""
                if not code or reply.status == 412 or code in conflicts:
                    outcome: Outcome = "conflict" if code else "ok"
                    if is_complete(reply) or not may_repeat:
                        return End(reply, outcome, code if code in conflicts else "", node, is_doubtful)
                    # Retry the batch with the same identity, for the pieces that timed out.
                    partial, is_doubtful = reply, is_doubtful or _has_doubtful_results(reply)
                else:
                    error = code
                    if _is_final(reply):
                        if error != "disk-full":
                            self.unexpected[f"{method} {reply.status} {error}"] += 1
                        is_doubtful = is_doubtful or (is_write and reply.status >= 500)
                        break
                    is_doubtful = is_doubtful or (is_write and error == "outcome-unknown")
            if is_doubtful and not may_repeat:
                break
            self._node = self.choose_node()
            await asyncio.sleep(min(self.rng.uniform(*BACKOFF_S), max(0.0, deadline - self._now())))
        if partial is not None:
            return End(partial, "ok", "", self._node, is_doubtful)
        return End(None, "unknown" if is_doubtful else "refused", error, self._node)

    def _complete(self, operation: Operation, end: End, result: Any) -> Operation:
        operation.node = end.node
        self._history.complete(operation, end.outcome, self._now(), result, end.error)
        return operation

    def _complete_piece(self, operation: Operation, end: End, result: Any) -> None:
        if result is None:
            self._complete(operation, end, None)
            return
        status, code = result["status"], result.get("code", "")
        if status < 300 or (status == 404 and operation.kind == "get"):
            fields = None if status == 404 else _picked(result, *_RESULT_FIELDS[operation.kind])
            self._complete(operation, End(end.reply, "ok", "", end.node), fields)
        elif status == 412:
            fields = _picked(result, "current_revision")
            self._complete(operation, End(end.reply, "conflict", "", end.node), fields)
        else:
            is_doubtful = end.is_doubtful or code == "outcome-unknown" or status == 500
            if status == 500:
                self.unexpected[f"500 in a batch: {code}"] += 1
            self._complete(
                operation, End(None, "unknown" if is_doubtful else "refused", code, end.node), None
            )

    def _now(self) -> float:
        return asyncio.get_running_loop().time()


_RESULT_FIELDS = {
    "get": ("value", "revision"),
    "put": ("revision", "version", "created"),
    "delete": ("deleted", "revision"),
    "incr": ("value", "revision"),
}

_PASSING_STATUS = frozenset({429, 503, 504})

_PASSING = frozenset({"no-leader", "not-ready", "unavailable", "overloaded", "wrong-route", "conflict"})


def _has_doubtful_results(reply: Reply) -> bool:
    return any(result["status"] == 504 for result in json.loads(reply.body)["results"])


def _is_final(reply: Reply) -> bool:
    """Whether a retry is pointless."""
    return not (_code(reply) in _PASSING or (reply.status == 504 and _code(reply) != "internal"))


def _code(reply: Reply) -> str:
    try:
        return str(json.loads(reply.body)["code"])
    except ValueError, KeyError, TypeError:
        return f"status {reply.status} without a problem document"


def _path(key: str) -> str:
    return f"/v1/kv/{quote(key, safe='')}"


def _picked(document: Mapping[str, Any], *names: str) -> dict[str, Any]:
    return {name: document[name] for name in names if document.get(name) is not None}


def _batched(kind: str, key: str, argument: dict[str, Any] | None) -> dict[str, Any]:
    return {"op": kind, "key": key, **(argument or {})}
