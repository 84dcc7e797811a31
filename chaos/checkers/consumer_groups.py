"""Checks streams with one consumer group, whose entries are never deleted.

| kind | argument | result |
|---|---|---|
| create | `None` | |
| add | a unique value | the entry's id |
| deliver | the consumer | the ids that it got as new |
| claim | the consumer | the ids that it took over |
| ack | an id | 1 if the entry was pending, else 0 |
| group | `None` | `[values by id, the last delivered id, the pending ids]` |
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from math import inf

from chaos.history import Operation

KINDS = ("create", "add", "deliver", "claim", "ack", "group")
DELIVERED_MAX = 2
"""The COUNT of a read."""


def check(history: Sequence[Operation]) -> list[str]:
    """Describe the first violation in each stream."""
    streams: dict[str, list[Operation]] = {}
    for operation in history:
        if operation.kind in KINDS and operation.outcome != "refused":
            streams.setdefault(operation.key, []).append(operation)
    found = {key: next(_violations(operations), None) for key, operations in streams.items()}
    return [f"group of {key}: {violation}" for key, violation in found.items() if violation]


def _violations(operations: list[Operation]) -> Iterator[str]:
    done = {
        kind: [each for each in operations if each.kind == kind and each.outcome == "ok"] for kind in KINDS
    }
    for id_, count in Counter(id_ for each in done["deliver"] for id_ in each.result).items():
        if count > 1:
            yield f"{id_} was delivered as new {count} times"
    for id_, count in Counter(each.argument for each in done["ack"] if each.result).items():
        if count > 1:
            yield f"{id_} was pending for {count} acknowledgements"
    # Only delivered ids are acknowledged, so none of them may ever be pending again.
    acked_at: dict[str, float] = {}
    for ack in done["ack"]:
        acked_at[ack.argument] = min(_end(ack), acked_at.get(ack.argument, inf))
    for each in (*done["claim"], *done["group"]):
        for id_ in each.result if each.kind == "claim" else each.result[2]:
            if acked_at.get(id_, inf) < each.invoked:
                yield f"{id_} is pending after its acknowledgement"
    for read in done["group"]:
        yield from _lost(read, operations, done)


def _lost(read: Operation, operations: list[Operation], done: dict[str, list[Operation]]) -> Iterator[str]:
    values, last_id, pending = read.result
    begun = [each for each in operations if each.invoked <= _end(read)]
    added = {each.argument for each in begun if each.kind == "add"}
    for value, count in Counter(values.values()).items():
        if count > 1 or value not in added:
            yield f"{value} is there {count} times, and was added {int(value in added)} times"
    for add in done["add"]:
        if _end(add) < read.invoked and values.get(add.result) != add.argument:
            yield f"{add.result} was added, and is lost"
    passed = {id_ for id_ in values if _order(id_) <= _order(last_id)}
    for deliver in done["deliver"]:
        if _end(deliver) < read.invoked and not passed.issuperset(deliver.result):
            yield f"{deliver.result} were delivered, and the group has not passed them"
    for id_ in sorted(passed - {*pending, *(each.argument for each in begun if each.kind == "ack")}):
        yield f"{id_} is lost: it is neither new, nor pending, nor acknowledged"
    unseen = passed - {id_ for each in done["deliver"] for id_ in each.result}
    lost_count = sum(each.kind == "deliver" and each.outcome != "ok" for each in begun)
    if len(unseen) > lost_count * DELIVERED_MAX:
        yield f"no client was given {', '.join(sorted(unseen))}, and fewer answers were lost"


def _order(id_: str) -> list[int]:
    return [int(part) for part in id_.split("-")]


def _end(operation: Operation) -> float:
    return inf if operation.returned is None or operation.outcome != "ok" else operation.returned
