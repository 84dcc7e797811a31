"""Assigns users to the variants of an experiment."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping
from itertools import accumulate, pairwise
from typing import Any, Literal, NamedTuple

from kvstore.experiments.buckets import BUCKETS, HASHES
from kvstore.experiments.targeting import Condition, Target

Reason = Literal["split", "traffic", "target", "unknown"]


class Variant(NamedTuple):
    """The result of assigning a user."""

    name: str
    value: Any
    reason: Reason
    """`split`: the user takes part. `traffic` and `target`: the user is outside the traffic share or fails
    the target's conditions, and gets the first variant. `unknown`: there is no such experiment, and `name` is
    empty."""

    @property
    def is_exposed(self) -> bool:
        """Whether the user takes part in the experiment."""
        return self.reason == "split"


UNKNOWN = Variant("", None, "unknown")


class Weighted(NamedTuple):
    """A variant as the document defines it."""

    name: str
    weight: int
    value: Any


class Definition(NamedTuple):
    variants: tuple[Weighted, ...]
    traffic: int = BUCKETS
    """The number of buckets, out of `BUCKETS`, whose users take part."""
    target: tuple[Condition, ...] = ()
    hash: str = "fnv1a"

    def ranges(self) -> list[range]:
        """For each variant, the buckets whose users take part and get that variant."""
        sums = list(accumulate((each.weight for each in self.variants), initial=0))
        edges = [BUCKETS * each // sums[-1] for each in sums]
        return [
            range(start, start + (end - start) * self.traffic // BUCKETS) for start, end in pairwise(edges)
        ]


class Experiment:
    """Each variant owns a range of buckets in proportion to its weight, and the traffic share fills each
    range from its start. So raising the traffic adds users without moving any to another variant. Changing
    the weights does move some."""

    __slots__ = ("_bucket_of", "_ends", "_outside", "_starts", "_taking_part", "_target", "_untargeted")

    def __init__(self, name: str, definition: Definition) -> None:
        variants, ranges = definition.variants, definition.ranges()
        self._starts = [each.start for each in ranges]
        self._ends = [each.stop for each in ranges]
        self._bucket_of = HASHES[definition.hash](name)
        self._target = Target(definition.target)
        self._taking_part = [Variant(each.name, each.value, "split") for each in variants]
        self._outside = Variant(variants[0].name, variants[0].value, "traffic")
        self._untargeted = Variant(variants[0].name, variants[0].value, "target")

    def assign(self, user: str, attributes: Mapping[str, Any]) -> Variant:
        if not self._target.covers(user, attributes):
            return self._untargeted
        bucket = self._bucket_of(user)
        place = bisect_right(self._starts, bucket) - 1
        return self._taking_part[place] if bucket < self._ends[place] else self._outside
