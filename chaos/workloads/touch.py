"""Large values, touches and counts.

Each client writes only in a folder of its own, and moves to a new one after a write of unknown outcome. So
every count has exactly one right answer. The history has a short name for each value, and no revisions,
because the linearizability checker does not know that touches change them.
"""

import asyncio
import json
from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from itertools import count
from typing import Any
from urllib.parse import quote

from chaos.callers import Caller
from chaos.exchange import Reply
from chaos.history import Operation
from chaos.workloads.base import FinalRead, IsOver, Workload

FIXED = "{touch}/fixed/"
FIXED_KEYS = 600
"""These keys never change. They are enough to make their shard index its keys."""
FOLDER_KEYS = 20
FOLDER_STEPS = 200
VALUE_BYTES = (20, 4096, 4097, 12_000)


class Touch(Workload):
    """Values above 4 KiB are overwritten, touched and deleted, and their keys are counted."""

    name = "touch"

    def __init__(self) -> None:
        super().__init__()
        self._folders = count()
        self._written: set[str] = set()

    async def set_up(self, caller: Caller) -> None:
        await caller.batch([("put", f"{FIXED}{number}", {"value": "v"}) for number in range(FIXED_KEYS)])

    async def client(self, caller: Caller, is_over: IsOver, think_s: float) -> None:
        while not is_over():
            folder = f"{{touch}}/{next(self._folders)}/"
            for _ in range(FOLDER_STEPS):
                if is_over() or (await self._use(caller, folder)).outcome == "unknown":
                    break
                await asyncio.sleep(caller.rng.uniform(0, 2 * think_s))

    async def _use(self, caller: Caller, folder: str) -> Operation:
        key, draw = f"{folder}{caller.rng.randrange(FOLDER_KEYS)}", caller.rng.random()
        path = f"/v1/kv/{quote(key)}"
        if draw < 0.3:
            self._written.add(key)
            name = f"{self.keys.value()}-{caller.rng.choice(VALUE_BYTES)}"
            return await caller.call(
                "put", key, {"value": name}, "PUT", path, lambda _: {}, body=_value(name)
            )
        if draw < 0.4:
            return await caller.call("delete", key, None, "DELETE", path, partial(_field, "deleted"))
        if draw < 0.65:
            path = f"/v1/keys/{quote(key)}/touch"
            body = json.dumps({"ttl": caller.rng.choice(("240h", None))}).encode()
            return await caller.call(
                "touch", key, None, "POST", path, lambda got: got.status == 200, body=body
            )
        return await (_get(key, caller) if draw < 0.85 else _count(folder, caller))

    async def read(self, caller: Caller) -> None:
        await _count(FIXED, caller)

    def final_reads(self) -> list[FinalRead]:
        folders = sorted({*map(_folder_of, self._written)})
        gets: list[FinalRead] = [partial(_get, key) for key in sorted(self._written)]
        return gets + [partial(_count, folder) for folder in folders]

    def check(self, history: Sequence[Operation]) -> list[str]:
        present: defaultdict[str, set[str]] = defaultdict(set)
        doubtful, wrong = set(), []
        for each in history:
            keys = present[folder := _folder_of(each.key)]
            if each.outcome == "unknown":
                doubtful.add(folder)
            if each.outcome != "ok" or folder in doubtful:
                continue
            if each.kind == "put":
                keys.add(each.key)
            elif each.kind == "delete":
                keys.discard(each.key)
            elif each.kind != "get":
                expected = each.key in keys if each.kind == "touch" else {"count": len(keys)}
                if each.result != expected:
                    wrong.append(f"the {each.kind} of {each.key} answered {each.result}, not {expected}")
        return wrong

    def doubts(self, history: Sequence[Operation]) -> list[str]:
        done = {each.kind for each in history if each.outcome == "ok" and each.result}
        return [f"no {kind} succeeded" for kind in ("touch", "count") if kind not in done]


async def _get(key: str, caller: Caller) -> Operation:
    return await caller.call("get", key, None, "GET", f"/v1/kv/{quote(key)}", _named, is_write=False)


async def _count(folder: str, caller: Caller) -> Operation:
    target = f"/v1/kv?count_only=1&prefix={quote(folder)}"
    return await caller.call("count", folder, None, "GET", target, partial(_field, "count"), is_write=False)


def _value(name: str) -> bytes:
    """Repeats the name up to the length with which it ends."""
    length = int(name.partition("-")[2])
    return (f"{name} " * length)[:length].encode()


def _named(reply: Reply) -> dict[str, str] | None:
    """A damaged value gets a name that no client has written."""
    if reply.status == 404:
        return None
    name = reply.body.partition(b" ")[0].decode(errors="replace")
    is_whole = name.partition("-")[2] == str(len(reply.body)) and reply.body == _value(name)
    return {"value": name if is_whole else f"damaged: {reply.body[:40]!r}"}


def _field(name: str, reply: Reply) -> dict[str, Any]:
    return {name: json.loads(reply.body)[name]}


def _folder_of(key: str) -> str:
    return key.rpartition("/")[0] + "/"
