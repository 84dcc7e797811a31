"""One experiment, ready to assign users."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping
from itertools import accumulate, pairwise
from typing import Any, Literal, NamedTuple

from kvstore.experiments.buckets import BUCKETS, HASHES
from kvstore.experiments.targeting import Condition, Target

Reason = Literal["split", "traffic", "target", "unknown"]


class Variant(NamedTuple):
    """What a user gets."""

    name: str
    value: Any
    reason: Reason
    """`split`: the user takes part. Who does not gets the first variant: `traffic`, outside of the traffic;
    `target`, not covered by the target. `unknown`: there is no such experiment, and the name is empty."""

    @property
    def is_exposed(self) -> bool:
        """Whether the user takes part."""
        return self.reason == "split"


UNKNOWN = Variant("", None, "unknown")


class Weighted(NamedTuple):
    """A variant as it is written."""

    name: str
    weight: int
    value: Any


class Definition(NamedTuple):
    variants: tuple[Weighted, ...]
    traffic: int = BUCKETS
    """So many buckets of all take part."""
    target: tuple[Condition, ...] = ()
    hash: str = "fnv1a"

    def ranges(self) -> list[range]:
        """The buckets of each variant that take part."""
        sums = list(accumulate((each.weight for each in self.variants), initial=0))
        edges = [BUCKETS * each // sums[-1] for each in sums]
        return [
            range(start, start + (end - start) * self.traffic // BUCKETS) for start, end in pairwise(edges)
        ]


class Experiment:
    """Each variant has a range of buckets as wide as its weight, which the traffic fills from its start. So
    more traffic brings users in and moves nobody; other weights do move some."""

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
