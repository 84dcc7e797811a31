"""Checks queues whose elements are unique, and are moved to a second list when they are taken. The two lists
therefore show the order of all pushes and of all takes.

| kind | argument | result |
|---|---|---|
| push | the element | the length of the queue |
| take | `None` | the element, or `None` if the queue was empty |
| lists | `None` | `[taken elements, waiting elements]` |
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from math import inf

from chaos.history import Operation


def check(history: Sequence[Operation]) -> list[str]:
    """Describe the first violation in each queue. A queue is judged only if it was read at the end."""
    queues: dict[str, list[Operation]] = {}
    for operation in history:
        if operation.kind in ("push", "take", "lists") and operation.outcome != "refused":
            queues.setdefault(operation.key, []).append(operation)
    found = {key: next(_violations(operations), None) for key, operations in queues.items()}
    return [f"queue {key}: {violation}" for key, violation in found.items() if violation]


def _violations(operations: list[Operation]) -> Iterator[str]:
    reads = [each for each in operations if each.kind == "lists" and each.outcome == "ok"]
    if not reads or any((each.returned or each.invoked) > reads[-1].invoked for each in operations[:-1]):
        return
    taken, waiting = reads[-1].result
    order = taken + waiting
    pushes = {each.argument: each for each in operations if each.kind == "push"}
    takes = [each for each in operations if each.kind == "take"]
    takers = {each.result: each for each in takes if each.result}

    for element, count in Counter(order).items():
        if count > 1 or element not in pushes:
            yield f"{element} is there {count} times, and was pushed {int(element in pushes)} times"
    for element, count in Counter(each.result for each in takes if each.result).items():
        if count > 1:
            yield f"{element} was given to {count} clients"
    for read in reads:
        yield from _missed(read, order, pushes, takers)
    unclaimed = [element for element in taken if element not in takers]
    if len(unclaimed) > sum(each.outcome == "unknown" for each in takes):
        yield f"no client was given {', '.join(unclaimed)}, and fewer answers were lost"
    yield from _overtaken("pushed", order, pushes)
    yield from _overtaken("taken", taken, takers)
    for take in takes:
        if take.outcome == "ok" and take.result is None:
            for element, push in pushes.items():
                is_left = _end(take) < takers[element].invoked if element in takers else element in waiting
                if _end(push) < take.invoked and is_left:
                    yield f"a take found nothing while {element} was waiting"


def _missed(
    read: Operation, order: list[str], pushes: dict[str, Operation], takers: dict[str, Operation]
) -> Iterator[str]:
    taken, waiting = read.result
    seen = taken + waiting
    if seen != order[: len(seen)]:
        yield "a read saw elements that were later gone, or in another order"
    for verb, operations, elements in (("push", pushes, set(seen)), ("take", takers, set(taken))):
        for element, operation in operations.items():
            if _end(operation) < read.invoked and element not in elements:
                yield f"the {verb} of {element} was acknowledged, and a later read does not show it"


def _overtaken(verb: str, order: list[str], operations: dict[str, Operation]) -> Iterator[str]:
    begun, latest = -inf, ""
    for element in order:
        if operation := operations.get(element):
            if _end(operation) < begun:
                yield f"{element} was {verb} before {latest}, but stands behind it"
            begun, latest = max((begun, latest), (operation.invoked, element))


def _end(operation: Operation) -> float:
    return inf if operation.returned is None else operation.returned
