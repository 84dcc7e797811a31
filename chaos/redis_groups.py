"""Chooses the operations of a consumer (`checkers/consumer_groups.py`). The simulator shares this."""

from random import Random

from chaos.history import Operation


class Consumer:
    """Creates a stream's group before anything else, and acknowledges most of what it is given."""

    def __init__(self) -> None:
        self._held: dict[str, list[str]] = {}

    def next(self, key: str, value: str, rng: Random) -> tuple[str, str | None]:
        """Returns the kind and the argument of the next operation. `value` must be unique."""
        held, draw = self._held.get(key), rng.random()
        if held is None:
            return "create", None
        if held and draw < 0.3:
            return "ack", held.pop(rng.randrange(len(held)))
        if draw < 0.6:
            return "add", value
        if draw < 0.95:
            return "deliver" if draw < 0.85 else "claim", rng.choice("abc")
        return "group", None

    def learn(self, operation: Operation) -> None:
        if operation.outcome == "ok" and operation.kind in ("create", "deliver", "claim"):
            self._held.setdefault(operation.key, []).extend(operation.result or ())
