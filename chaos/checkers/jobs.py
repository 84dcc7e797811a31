"""Checks work queues whose values are unique. `key` is the name of the queue.

| kind | argument | result |
|---|---|---|
| enqueue | the value | the item's id |
| enqueue_many | the values | their ids |
| turn | the request's body | the answer's body, and `is_replayed` |
| take_job | `{"ttl_s"}` | `None`, or `{"id", "value", "deliveries", "token"}` |
| ack_job, release_job, keep_job | the token | whether the token held its item |
| cancel_job, cancel_unstarted | the value | whether its item was deleted |
| jobs_left | `None` | the values in the queue, after all clients have ended |
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from itertools import chain, pairwise, zip_longest
from math import inf

from msgspec.structs import replace

from chaos.history import Operation

CANCELS = ("cancel_job", "cancel_unstarted")
KINDS = ("enqueue", "take_job", "ack_job", "release_job", "keep_job", *CANCELS, "jobs_left")
TTL_SHARE = 0.85
"""The share of a TTL that must pass on the clients' clock, which may be slower than a shard's."""


def check_jobs(history: Iterable[Operation], *, is_timed: bool = True) -> list[str]:
    """Describe the first violation in each queue. Without `is_timed`, a hold may end at any time."""
    queues: dict[str, list[Operation]] = defaultdict(list)
    for operation in chain.from_iterable(map(_parts, history)):
        if operation.kind in KINDS and operation.outcome != "refused":
            queues[operation.key].append(operation)
    found = {name: next(_Queue(each).violations(is_timed), None) for name, each in queues.items()}
    return [f"queue {name}: {violation}" for name, violation in found.items() if violation]


def _parts(operation: Operation) -> Iterator[Operation]:
    """Split a request for several items into an operation for each."""
    argument, result = operation.argument, operation.result
    if operation.kind == "enqueue_many":
        for value, item_id in zip_longest(argument, result or ()):
            yield replace(operation, kind="enqueue", argument=value, result=item_id)
    elif operation.kind == "turn":
        for token, is_acked in zip_longest(argument["ack"], result["acked"] if result else ()):
            yield replace(operation, kind="ack_job", argument=token, result=is_acked)
        for _, job in zip_longest(range(argument["take"]), result["jobs"] if result else ()):
            take = replace(operation, kind="take_job", argument={"ttl_s": argument["ttl"]}, result=job)
            # A replayed turn leaves out the items that it has lost.
            yield replace(take, outcome="conflict") if result and result["is_replayed"] and not job else take
    else:
        yield operation


class _Queue:
    def __init__(self, operations: list[Operation]) -> None:
        self.puts = {each.argument: each for each in operations if each.kind == "enqueue"}
        self.takes = [each for each in operations if each.kind == "take_job"]
        self.cancels = [each for each in operations if each.kind in CANCELS]
        self.left = [each.result for each in operations if each.kind == "jobs_left" and each.outcome == "ok"]
        self.deliveries: dict[str, list[Operation]] = defaultdict(list)
        """By value, in the order of the store's count."""
        for take in sorted((each for each in self.takes if each.result), key=_count):
            self.deliveries[take.result["value"]].append(take)
        self.uses: dict[str, list[Operation]] = defaultdict(list)
        """By token: the operations that have used it, or may have."""
        for each in operations:
            if each.kind in ("ack_job", "release_job", "keep_job") and (each.result or each.outcome != "ok"):
                self.uses[each.argument].append(each)

    def violations(self, is_timed: bool) -> Iterator[str]:
        for value, takes in self.deliveries.items():
            put, ids = self.puts.get(value), {take.result["id"] for take in takes}
            if put is None:
                yield f"{value} was delivered, and never put"
            elif len(ids | {put.result} - {None}) > 1:
                yield f"{value} was put once, and is several items"
            for earlier, later in pairwise(takes):
                yield from self._overlaps(value, earlier, later, is_timed)
        for cancel in self.cancels:
            if cancel.kind == "cancel_unstarted" and cancel.result and cancel.argument in self.deliveries:
                yield f"{cancel.argument} was cancelled as unstarted, and a worker got it"
        yield from self._out_of_order()
        for left in self.left[-1:]:
            yield from self._miscounted(Counter(left))

    def _overlaps(self, value: str, earlier: Operation, later: Operation, is_timed: bool) -> Iterator[str]:
        if _count(earlier) == _count(later):
            yield f"two workers got delivery {_count(later)} of {value}"
        uses = self.uses[earlier.result["token"]]
        for use in uses:
            if use.result and (use.kind == "ack_job" or use.invoked > _end(later)):
                yield f"{value} has two holders: {use.kind} succeeded with the token of an earlier delivery"
        renewed = [use.invoked for use in uses if use.kind == "keep_job" and use.result]
        expired = max([earlier.invoked, *renewed]) + TTL_SHARE * earlier.argument["ttl_s"]
        ended = min([expired, *(use.invoked for use in uses if use.kind == "release_job")])
        if is_timed and _end(later) < ended:
            yield f"{value} has two holders: it was taken {ended - _end(later):.2f} s before its hold ended"

    def _out_of_order(self) -> Iterator[str]:
        puts = sorted((each for each in self.puts.values() if each.result), key=lambda each: each.result)
        if overtaken := _overtaken(puts):
            yield f"{overtaken[0].argument} stands behind an item that was put later"
        firsts = [takes[0] for takes in self.deliveries.values() if _count(takes[0]) == 1]
        # An item whose take has lost its caller goes back uncounted, and may then be overtaken.
        late = _overtaken(sorted(firsts, key=lambda each: -each.result["id"]), is_reversed=True)
        if len(late) > sum(take.outcome != "ok" for take in self.takes):
            yield f"{late[0].result['value']} was taken after an item that stood behind it"

    def _miscounted(self, left: Counter[str]) -> Iterator[str]:
        for value, count in left.items():
            if count > 1 or value not in self.puts:
                yield f"{value} is left {count} times, and was put {int(value in self.puts)} times"
        for value, put in self.puts.items():
            tokens = (take.result["token"] for take in self.deliveries.get(value, ()))
            acks = [use for token in tokens for use in self.uses[token] if use.kind == "ack_job"]
            acks += (each for each in self.cancels if each.argument == value and each.result is not False)
            if (
                any(ack.result and ack.kind in CANCELS for ack in acks)
                and sum(ack.result is True for ack in acks) > 1
            ):
                yield f"{value} was cancelled, and also ended in another way"
            if value in left and any(ack.result for ack in acks):
                yield f"{value} was acknowledged, and is still there"
            if put.outcome == "ok" and value not in left and not acks:
                yield f"{value} is lost: it was never acknowledged, and is not there"


def _overtaken(ordered: list[Operation], *, is_reversed: bool = False) -> list[Operation]:
    """The operations whose times contradict that of one before them in the list."""
    found, latest_begin, earliest_end = [], -inf, inf
    for each in ordered:
        if each.invoked > earliest_end if is_reversed else _end(each) < latest_begin:
            found.append(each)
        latest_begin, earliest_end = max(latest_begin, each.invoked), min(earliest_end, _end(each))
    return found


def _count(take: Operation) -> int:
    return int(take.result["deliveries"])


def _end(operation: Operation) -> float:
    return inf if operation.returned is None else operation.returned
