"""Checks a schedule of one second, whose jobs have the value `{first_slot} {slot}` and are never taken.

| kind | argument | result |
|---|---|---|
| declare | the Unix time at which it was invoked | the answer's body |
| periodic_jobs | `None` | a page of the waiting items, after all clients have ended |
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from datetime import datetime
from itertools import pairwise

from chaos.history import Operation

CLOCK_ERROR_S = 0.05
"""A node's clock counts as right if it is this close to the clients'."""


def check_schedules(history: Sequence[Operation]) -> list[str]:
    """Describe the first violation."""
    violation = next(_violations(history), None)
    return [f"schedule: {violation}"] if violation else []


def slots_of(history: Sequence[Operation]) -> dict[int, range]:
    """The slots of each job by its id, in the order of the queue."""
    pages = (each.result for each in history if each.kind == "periodic_jobs" and each.result)
    ends = {item["id"]: [*map(_unix_s, item["value"].split())] for page in pages for item in page["items"]}
    return {item_id: range(first, last + 1) for item_id, (first, last) in ends.items()}


def _violations(history: Sequence[Operation]) -> Iterator[str]:
    jobs = slots_of(history)
    for earlier, later in pairwise(jobs.values()):
        if later.start < earlier.stop:
            yield f"slot {later.start} was put twice"
        elif later.start > earlier.stop:
            yield f"slot {earlier.stop} is in no job"
    declarations = [each for each in history if each.kind == "declare"]
    answers = [each.result for each in declarations if each.result]
    if any(each.kind == "periodic_jobs" and each.result and not each.result["next"] for each in history):
        for item_id, count in Counter(each["id"] for each in answers if each["id"] is not None).items():
            if count > 1 or item_id not in jobs:
                yield f"job {item_id} was put by {count} workers, and is there {int(item_id in jobs)} times"
        done = max((_unix_s(each["last_slot"]) for each in answers if each["last_slot"]), default=0)
        if done > max((each[-1] for each in jobs.values()), default=0):
            yield f"slot {done} is in no job"
    if all(map(_has_right_clock, declarations)):
        merged = {slot for slots in jobs.values() for slot in slots[:-1]}
        for each in declarations:
            first, last = int(each.argument), int(_returned_s(each) + CLOCK_ERROR_S)
            if each.result and first == last and first in merged:
                yield f"slot {first} was missed, although a worker got through in its second"


def _has_right_clock(declaration: Operation) -> bool:
    if not (answer := declaration.result):
        return declaration.outcome != "conflict"
    node_s = _unix_s(answer["next_slot"]) - answer["due_in_ms"] / 1000
    return bool(declaration.argument - CLOCK_ERROR_S <= node_s <= _returned_s(declaration) + CLOCK_ERROR_S)


def _returned_s(declaration: Operation) -> float:
    return float(declaration.argument + (declaration.returned or declaration.invoked) - declaration.invoked)


def _unix_s(text: str) -> int:
    return int(datetime.fromisoformat(text).timestamp())
