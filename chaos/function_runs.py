"""Records the runs of a function under the Python client's `transact`, for the checker of linearizability.

All that one run has read becomes one transaction of gets, however the run ends. So the checker refuses a run
that saw a state which never was. Its commit becomes a second transaction, with the reads as its compares.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Protocol

from chaos.history import Operation, Outcome
from kvstore.client import Item
from kvstore.client.optimistic import OptimisticTxn
from kvstore.errors import Conflict, KvError, NotApplied


class Recorder(Protocol):
    def begin(self, kind: str, key: str, argument: Any) -> Operation: ...

    def complete(
        self, operation: Operation, outcome: Outcome, result: Any = None, error: str = ""
    ) -> None: ...


class FunctionRun:
    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self.seen: dict[str, Item | None] = {}

    @contextmanager
    def reading(self, keys: Sequence[str]) -> Iterator[None]:
        """Wrap all reads, which may be of these keys. Give the result of each to `note`."""
        operation = self._recorder.begin("txn", "", _gets(keys))
        try:
            yield
        finally:
            if self.seen:
                operation.argument = _gets([*self.seen])
                results = [_found(item) for item in self.seen.values()]
                self._recorder.complete(operation, "ok", {"succeeded": True, "results": results})
            else:
                self._recorder.complete(operation, "refused")

    def note(self, keys: Sequence[str], items: Sequence[Item | None]) -> None:
        self.seen.update(zip(keys, items, strict=True))

    @contextmanager
    def committing(self, txn: OptimisticTxn, values: Mapping[str, str | None]) -> Iterator[None]:
        """Give `txn` these writes, of which None deletes, and wrap its commit."""
        steps: list[dict[str, Any]] = []
        for key, value in values.items():
            if value is None:
                txn.delete(key)
                steps.append({"kind": "delete", "key": key, "argument": None})
            else:
                txn.put(key, value)
                steps.append({"kind": "put", "key": key, "argument": {"value": value}})
        compares = [
            {"key": key, "field": "revision", "eq": 0 if item is None else item.revision}
            for key, item in self.seen.items()
        ]
        operation = self._recorder.begin("txn", "", {"if": compares, "then": steps, "else": []})
        try:
            yield
        except KvError as error:
            if isinstance(error, Conflict):
                self._recorder.complete(operation, "ok", {"succeeded": False, "results": []})
            else:
                self._recorder.complete(operation, outcome_of(error), None, error.code)
            raise
        assert txn.committed is not None, "the block commits"
        results = [
            {"deleted": result.deleted, "revision": result.revision}
            if value is None
            else {"revision": result.revision, "version": result.version, "created": result.created}
            for value, result in zip(values.values(), txn.committed.results, strict=True)
        ]
        self._recorder.complete(operation, "ok", {"succeeded": True, "results": results})


def outcome_of(error: KvError) -> Outcome:
    return "refused" if isinstance(error, NotApplied) else "unknown"


def _gets(keys: Sequence[str]) -> dict[str, Any]:
    return {"if": [], "then": [{"kind": "get", "key": key, "argument": None} for key in keys], "else": []}


def _found(item: Item | None) -> dict[str, Any] | None:
    return None if item is None else {"value": item.text, "revision": item.revision}
