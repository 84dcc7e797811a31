"""A reference checker of linearizability that tries every order. Slow, and independent of the real
checker."""

import random
from collections.abc import Iterator, Sequence
from itertools import combinations, permutations
from typing import Any

from chaos.history import Operation

type Cell = tuple[str | None, int | None, int]
"""Value, revision (None if no answer has revealed it yet), and a bound that the revision must exceed."""


def is_linearizable(history: Sequence[Operation]) -> bool:
    sure = [operation for operation in history if operation.outcome in ("ok", "conflict")]
    open_ones = [operation for operation in history if operation.outcome == "unknown"]
    for count in range(len(open_ones) + 1):
        for chosen in combinations(open_ones, count):
            if any(_explains(order, 0, {}) for order in _orders([*sure, *chosen])):
                return True
    return False


def _orders(operations: list[Operation]) -> Iterator[tuple[Operation, ...]]:
    for order in permutations(operations):
        latest_invoke = float("-inf")
        for operation in order:
            if operation.returned is not None and operation.returned < latest_invoke:
                break
            latest_invoke = max(latest_invoke, operation.invoked)
        else:
            yield order


def _explains(order: Sequence[Operation], position: int, cells: dict[str, Cell]) -> bool:
    if position == len(order):
        return True
    return any(_explains(order, position + 1, after) for after in _after(order[position], cells))


def _after(operation: Operation, cells: dict[str, Cell]) -> Iterator[dict[str, Cell]]:
    """The possible states after the operation; empty if its answer is impossible in this state."""
    argument, result = operation.argument or {}, operation.result
    if operation.kind == "scan":
        if operation.outcome == "unknown":
            yield cells
            return
        world: dict[str, Cell] | None = dict(cells)
        for key in argument["keys"]:
            if world is not None:
                world = _run("get", key, {}, "ok", result["items"].get(key), world)
        if world is not None:
            yield world
    elif operation.kind == "txn":
        yield from _after_txn(operation, cells)
    else:
        after = _run(operation.kind, operation.key, argument, operation.outcome, result, dict(cells))
        if after is not None:
            yield after


def _after_txn(operation: Operation, cells: dict[str, Cell]) -> Iterator[dict[str, Cell]]:
    argument = operation.argument
    known = operation.outcome == "ok"
    for branch in ("then", "else"):
        if known and operation.result["succeeded"] != (branch == "then"):
            continue
        for world in _compare(argument["if"], branch == "then", cells):
            after: dict[str, Cell] | None = dict(world)
            for number, step in enumerate(argument[branch]):
                outcome = "ok" if known else "unknown"
                reported = operation.result["results"][number] if known else None
                if after is not None:
                    after = _run(step["kind"], step["key"], step["argument"] or {}, outcome, reported, after)
            if after is not None:
                yield after


def _compare(
    compares: list[dict[str, Any]], wanted: bool, cells: dict[str, Cell]
) -> Iterator[dict[str, Cell]]:
    if wanted:
        world: dict[str, Cell] | None = dict(cells)
        for compare in compares:
            if world is None:
                return
            if compare["field"] == "value":
                world = _run("get", compare["key"], {}, "value", {"value": compare["eq"]}, world)
            else:
                world = _at_revision(compare["key"], compare["eq"], world)
        if world is not None:
            yield world
        return
    for compare in compares:
        value, revision, _ = cells.get(compare["key"], (None, 0, 0))
        if compare["field"] == "value":
            differs = value != compare["eq"]
        elif compare["eq"] == 0:
            differs = value is not None
        else:
            differs = value is None or revision != compare["eq"]
        if differs:
            yield dict(cells)


def _at_revision(key: str, wanted: int, cells: dict[str, Cell]) -> dict[str, Cell] | None:
    value, revision, floor = cells.get(key, (None, 0, 0))
    if wanted == 0:
        return cells if value is None else None
    if value is None:
        return None
    if revision is None and wanted > floor:
        return {**cells, key: (value, wanted, wanted)}
    return cells if revision == wanted else None


def _run(
    kind: str, key: str, argument: dict[str, Any], outcome: str, result: Any, cells: dict[str, Cell]
) -> dict[str, Cell] | None:
    value, _, floor = cells.get(key, (None, 0, 0))
    if kind == "get":
        if outcome == "unknown":
            return cells
        if outcome == "value":
            return cells if value == result["value"] else None
        if result is None:
            return cells if value is None else None
        if value != result["value"]:
            return None
        reported = result.get("revision")
        return cells if reported is None else _at_revision(key, reported, cells)
    if outcome == "conflict":
        current = (result or {}).get("current_revision")
        if current is not None:
            return _at_revision(key, current, cells)
        if "if_revision" in argument and value is not None and cells[key][1] is None:
            return cells  # the revision was never revealed, so it may differ
        return cells if _precondition(argument, key, cells) is None else None
    world = _precondition(argument, key, cells)
    if world is None:
        return None
    value, _, floor = world.get(key, (None, 0, 0))
    if kind == "delete" and value is None:
        return world if outcome == "unknown" or result["deleted"] == 0 else None
    if kind == "delete" and outcome == "ok" and result["deleted"] == 0:
        return None
    if kind == "put" and outcome == "ok" and (result.get("created", value is None) != (value is None)):
        return None
    written = {"delete": None, "put": argument.get("value"), "cas": argument.get("value")}.get(kind)
    if kind == "incr":
        try:
            written = str(int(value or "0") + argument["by"])
        except ValueError:
            return None
        if outcome == "ok" and result["value"] != int(written):
            return None
    reported = (result or {}).get("revision") if outcome == "ok" else None
    if reported is not None and reported <= floor:
        return None
    return {**world, key: (written, reported, floor if reported is None else reported)}


def _precondition(argument: dict[str, Any], key: str, cells: dict[str, Cell]) -> dict[str, Cell] | None:
    value = cells.get(key, (None, 0, 0))[0]
    if argument.get("if_revision"):
        return _at_revision(key, argument["if_revision"], cells)
    if argument.get("if_absent") and value is not None:
        return None
    if "expected" in argument and argument["expected"] != value:
        return None
    return cells


class World:
    """A correct, sequential store, whose histories are linearizable by construction."""

    def __init__(self, rng: random.Random, reveals_revisions: bool, numbers: bool) -> None:
        self.rng = rng
        self.reveals_revisions = reveals_revisions
        self.numbers = numbers
        self.cells: dict[str, tuple[str, int]] = {}
        self.revision = 0

    def operation(self, process: int, keys: Sequence[str]) -> Operation:
        rng = self.rng
        kinds = ["put", "put", "get", "get", "delete", "cas", "put_if", "scan", "txn"]
        kind = rng.choice([*kinds, "incr", "incr"] if self.numbers else kinds)
        key = rng.choice(keys)
        if kind == "scan":
            items = {name: self._item(name) for name in keys if name in self.cells}
            return Operation(process, "scan", "", {"keys": list(keys)}, result={"items": items}, outcome="ok")
        if kind == "txn":
            return self._txn(process, keys)
        argument: dict[str, Any] | None = None
        if kind == "put_if":
            kind = "put"
            absent = rng.random() < 0.3
            guess = self.cells.get(key, ("", 1))[1] if rng.random() < 0.7 else rng.randint(1, 6)
            argument = {"value": self._value(), **({"if_absent": True} if absent else {"if_revision": guess})}
        elif kind == "put":
            argument = {"value": self._value()}
        elif kind == "incr":
            argument = {"by": rng.choice([1, 1, 2])}
        elif kind == "cas":
            held = self.cells[key][0] if key in self.cells else None
            argument = {"expected": held if rng.random() < 0.6 else self._value(), "value": self._value()}
        outcome, result = self._do(kind, key, argument or {})
        return Operation(process, kind, key, argument, outcome=outcome, result=result)  # type: ignore[arg-type]

    def _value(self) -> str:
        return str(self.rng.randint(1, 3)) if self.numbers else self.rng.choice("abc")

    def _item(self, key: str) -> dict[str, Any] | None:
        if key not in self.cells:
            return None
        value, revision = self.cells[key]
        return {"value": value, "revision": revision} if self.reveals_revisions else {"value": value}

    def _reported(self, **fields: Any) -> dict[str, Any]:
        return {**fields, "revision": self.revision} if self.reveals_revisions else fields

    def _do(self, kind: str, key: str, argument: dict[str, Any]) -> tuple[str, Any]:
        held = self.cells.get(key)
        if kind == "get":
            return "ok", self._item(key)
        wanted = argument.get("if_revision")
        refused = (wanted and (held is None or held[1] != wanted)) or (argument.get("if_absent") and held)
        if refused or ("expected" in argument and argument["expected"] != (held[0] if held else None)):
            reveals = self.reveals_revisions and "expected" not in argument
            return "conflict", {"current_revision": held[1] if held else 0} if reveals else None
        if kind == "delete":
            if held is None:
                return "ok", {"deleted": 0}
            self.revision += 1
            del self.cells[key]
            return "ok", self._reported(deleted=1)
        self.revision += 1
        if kind == "incr":
            number = int(held[0] if held else "0") + argument["by"]
            self.cells[key] = (str(number), self.revision)
            return "ok", self._reported(value=number)
        self.cells[key] = (argument["value"], self.revision)
        if kind == "cas":
            return "ok", self._reported()
        return "ok", self._reported(created=held is None) if self.rng.random() < 0.5 else self._reported()

    def _txn(self, process: int, keys: Sequence[str]) -> Operation:
        rng = self.rng
        compares = []
        for key in rng.sample(list(keys), rng.randint(0, len(keys))):
            held = self.cells.get(key)
            if self.reveals_revisions and rng.random() < 0.5:
                compares.append({"key": key, "field": "revision", "eq": held[1] if held else 0})
            else:
                guess = (held[0] if held else None) if rng.random() < 0.7 else self._value()
                compares.append({"key": key, "field": "value", "eq": guess})
        branches: dict[str, list[dict[str, Any]]] = {
            name: [
                {"kind": kind, "key": key, "argument": {"value": self._value()} if kind == "put" else None}
                for key in keys
                if (kind := rng.choice(["put", "get", "none"])) != "none"
            ]
            for name in ("then", "else")
        }
        succeeded = all(self._matches(compare) for compare in compares)
        steps = branches["then" if succeeded else "else"]
        results = [self._do(step["kind"], step["key"], step["argument"] or {})[1] for step in steps]
        argument = {"if": compares, **branches}
        return Operation(
            process, "txn", "", argument, outcome="ok", result={"succeeded": succeeded, "results": results}
        )

    def _matches(self, compare: dict[str, Any]) -> bool:
        held = self.cells.get(compare["key"])
        if compare["field"] == "revision":
            return bool((held[1] if held else 0) == compare["eq"])
        return bool((held[0] if held else None) == compare["eq"])


def random_history(seed: int, length: int = 5) -> list[Operation]:
    """A history of a correct store, in half of the cases with one answer falsified."""
    rng = random.Random(seed)
    world = World(rng, reveals_revisions=rng.random() < 0.6, numbers=rng.random() < 0.3)
    keys = ["x"] if rng.random() < 0.5 else ["x", "y"]
    history = []
    for number in range(length):
        operation = world.operation(number, keys)
        operation.invoked = number - rng.choice([0.2, 0.8, 1.7, 2.6])
        operation.returned = number + rng.choice([0.2, 0.8, 1.7, 2.6])
        if rng.random() < 0.25:
            operation.outcome, operation.returned, operation.result = "unknown", None, None
        history.append(operation)
    if rng.random() < 0.5:
        _falsify(rng, history)
    return history


def _falsify(rng: random.Random, history: list[Operation]) -> None:
    operation = rng.choice(history)
    result = operation.result
    if operation.outcome == "unknown":
        operation.outcome, operation.returned = "refused", operation.invoked + 1
    elif operation.kind == "scan":
        for item in result["items"].values():
            item["value"] = rng.choice("abc123")
    elif operation.kind == "txn":
        result["succeeded"] = result["succeeded"]
        for reported in result["results"]:
            if reported and "value" in reported:
                reported["value"] = rng.choice("abc123")
            elif reported and "revision" in reported:
                reported["revision"] += rng.choice([-1, 1])
    elif result is None and operation.kind == "get":
        operation.result = {"value": rng.choice("abc123")}
    elif isinstance(result, dict):
        field = rng.choice(sorted(result) or [""])
        if field in ("revision", "current_revision"):
            result[field] = max(0, result[field] + rng.choice([-2, -1, 1]))
        elif field == "value":
            result[field] = result[field] + 1 if operation.kind == "incr" else rng.choice("abc123")
        elif field == "created":
            result[field] = not result[field]
        elif field == "deleted" and "revision" in result:
            operation.result = {"deleted": 0}
