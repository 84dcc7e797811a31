"""Lists that grow: by compare-and-set of one key, and together with others in transactions."""

import json
from functools import partial
from typing import Any

from chaos.callers import Caller
from chaos.exchange import Reply
from chaos.function_runs import FunctionRun
from chaos.history import Operation
from chaos.real_client import CALLS, client_of
from chaos.workloads.base import FinalRead, Workload, reader
from kvstore.client import AsyncClient, AsyncTransaction

type Step = dict[str, Any]


class Append(Workload):
    """Appends to lists stored as values: every element must stay, in order. Lists come in groups of three on
    different shards. A step appends to one list, or to all three if none changed since it was read. Some
    steps do so by the Python client's `transact`."""

    name = "append"

    def __init__(self, width: int = 12, uses_max: int = 40) -> None:
        super().__init__(width, uses_max)

    async def step(self, caller: Caller) -> None:
        group, element = self.keys.draw(caller), self.keys.value()
        if (draw := caller.rng.random()) < 0.3:
            await self._grow_one(caller, caller.rng.choice(_lists(group)), element)
        elif draw < 0.45:
            async with client_of(caller) as kv:
                for _ in range(CALLS):
                    await kv.transact(partial(self._grow_some, caller, _lists(group)))
                await _get_all(caller, kv, _lists(group))
        else:
            await self._grow_all(caller, _lists(group), element)

    async def read(self, caller: Caller) -> None:
        lists = _lists(self.keys.draw(caller))
        if caller.rng.random() < 0.5:
            await caller.get(caller.rng.choice(lists))
        else:
            await txn(caller, then=[_step("get", name) for name in lists])

    async def _grow_one(self, caller: Caller, name: str, element: str) -> None:
        for _ in range(20):
            seen = await caller.get(name)
            if seen.outcome != "ok":
                return
            if seen.result is None:
                written = await caller.put(name, element, if_absent=True)
            else:
                longer = f"{seen.result['value']} {element}"
                written = await caller.put(name, longer, if_revision=seen.result["revision"])
            if written.outcome != "conflict":
                return

    async def _grow_all(self, caller: Caller, lists: list[str], element: str) -> None:
        for _ in range(10):
            seen = await txn(caller, then=[_step("get", name) for name in lists])
            if seen.outcome != "ok":
                return
            compares, steps = [], []
            for name, item in zip(lists, seen.result["results"], strict=True):
                revision, old = (item["revision"], item["value"] + " ") if item else (0, "")
                compares.append({"key": name, "field": "revision", "eq": revision})
                steps.append(_step("put", name, {"value": old + element}))
            written = await txn(caller, compares, steps)
            if written.outcome != "ok" or written.result["succeeded"]:
                return

    async def _grow_some(self, caller: Caller, lists: list[str], t: AsyncTransaction) -> None:
        """Read all lists, one by one, and append to some. Without an append there is no commit."""
        run = FunctionRun(caller)
        with run.reading(lists):
            for name in caller.rng.sample(lists, len(lists)):
                run.note([name], [await t.get(name)])
        element, longer = self.keys.value(), {}
        for name in caller.rng.sample(lists, caller.rng.randint(0, len(lists))):
            item = run.seen[name]
            longer[name] = element if item is None else f"{item.text} {element}"
        if longer:
            with run.committing(t, longer):
                await t.commit()

    def final_reads(self) -> list[FinalRead]:
        return [reader(name) for group in self.keys.all() for name in _lists(group)]


async def _get_all(caller: Caller, kv: AsyncClient, lists: list[str]) -> None:
    run = FunctionRun(caller)
    with run.reading(lists):
        run.note(lists, await kv.get_all(*lists))


def _lists(group: str) -> list[str]:
    return [f"{group}.{letter}" for letter in "abc"]


def _step(kind: str, key: str, argument: dict[str, Any] | None = None) -> Step:
    return {"kind": kind, "key": key, "argument": argument}


async def txn(caller: Caller, compares: list[Any] | None = None, then: list[Step] | None = None) -> Operation:
    """A transaction as one operation of the history, without an else-branch."""
    steps = then or []
    argument = {"if": compares or [], "then": steps, "else": []}
    body = {
        "if": [{"key": each["key"], each["field"]: {"eq": each["eq"]}} for each in compares or []],
        "then": [{"op": step["kind"], "key": step["key"], **(step["argument"] or {})} for step in steps],
    }

    def parse(reply: Reply) -> dict[str, Any]:
        content = json.loads(reply.body)
        results = zip(steps, content["results"], strict=False)
        return {"succeeded": content["succeeded"], "results": [_picked(step, each) for step, each in results]}

    return await caller.call(
        "txn",
        "",
        argument,
        "POST",
        "/v1/txn",
        parse,
        headers={"Content-Type": "application/json"},
        body=json.dumps(body).encode(),
        is_write=any(step["kind"] != "get" for step in steps),
    )


_RESULT_FIELDS = {"get": ("value", "revision"), "put": ("revision", "version", "created")}


def _picked(step: Step, result: dict[str, Any]) -> dict[str, Any] | None:
    if result["status"] == 404:
        return None
    return {name: result[name] for name in _RESULT_FIELDS[step["kind"]]}
