"""Assigns users to the variants of an experiment."""

from bisect import bisect_right
from collections.abc import Callable, Mapping
from itertools import accumulate, pairwise, zip_longest
from numbers import Number
from typing import Any, Final, Literal, NamedTuple

from kvstore.rules.experiments.buckets import BUCKETS, HASHES
from kvstore.rules.experiments.targeting import Convert, Rule, Target

type Reason = Literal[
    "split", "traffic", "target", "off", "forced", "match", "no_user", "unknown", "unavailable"
]


class Variant(NamedTuple):
    """The result of assigning a user. Test its `name` or `value`: using the variant itself as a condition, or
    comparing it with text or a number, raises TypeError."""

    name: str
    value: Any
    reason: Reason
    """- `split`: the user takes part.
    - `traffic`, `target`: the user is outside the traffic share or the target, and gets the first variant.
    - `off`: the experiment is switched off.
    - `forced`: the variant was chosen for this user.
    - `match`: no user was given, and all users with these attributes get this variant.
    - `no_user`: no user was given, but the variant depends on the user. This is the first variant.
    - `unknown`, `unavailable`: there is no such experiment, or none could be read yet. `name` is empty."""

    @property
    def is_exposed(self) -> bool:
        """Whether the user takes part in the experiment."""
        return self.reason == "split"

    def __bool__(self) -> bool:
        raise TypeError("a Variant is neither true nor false: test its .value or .name, or call is_enabled")

    def __eq__(self, other: object) -> bool:
        if isinstance(other, str | bytes | Number):
            raise TypeError(f"a Variant never equals {type(other).__name__}: compare its .name or .value")
        return tuple.__eq__(self, other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        return tuple.__hash__(self)


UNKNOWN = Variant("", None, "unknown")
UNAVAILABLE = Variant("", None, "unavailable")


class Weighted(NamedTuple):
    """A variant as the document defines it."""

    name: str
    weight: int
    value: Any


OFF: Final = Weighted("off", 0, False)
PLAIN_FLAG: Final = (OFF, Weighted("on", 1, True))
"""The variants of a document that names none."""


class Definition(NamedTuple):
    variants: tuple[Weighted, ...]
    traffic: int = BUCKETS
    """The number of buckets, out of `BUCKETS`, whose users take part."""
    target: Rule = ()
    hash: str = "fnv1a"
    alternatives: tuple[Rule, ...] = ()
    """Further rules, which a user may meet instead of `target`."""
    force: tuple[tuple[str, tuple[str, ...]], ...] = ()
    """Names of variants, each with the users who always get it."""
    enabled: bool | None = None
    """Whether the experiment is switched on. None if the document does not say, which also means on."""
    rule_traffic: tuple[int | None, ...] = ()
    """Each rule's own share of traffic, or None for a rule that uses the experiment's `traffic`. The tuple is
    empty if no rule has a share of its own."""

    @property
    def rules(self) -> tuple[Rule, ...]:
        return (self.target, *self.alternatives)

    def by_traffic(self) -> dict[int, list[Rule]]:
        """Group the rules by the share of traffic that applies to them, keeping the order of the document."""
        rules: dict[int, list[Rule]] = {}
        for rule, own in zip_longest(self.rules, self.rule_traffic):
            rules.setdefault(self.traffic if own is None else own, []).append(rule)
        return rules

    @property
    def is_flag(self) -> bool:
        return self.enabled is not None or all(isinstance(each.value, bool) for each in self.variants)

    @property
    def sole_variant(self) -> Weighted | None:
        """The variant that has all the weight, if one does."""
        weighted = [each for each in self.variants if each.weight]
        return weighted[0] if len(weighted) == 1 else None

    @property
    def off_variant(self) -> Weighted:
        """Return the variant that all users get while the experiment is off. Its value is never True."""
        candidates = [
            *(each for each in self.variants if each.value is False),
            *(each for each in self.variants if each.name == OFF.name),
            self.variants[0],
        ]
        return OFF if candidates[0].value is True else candidates[0]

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
    the weights does move some. A user who meets several rules has the highest of their traffic shares."""

    __slots__ = (
        "_bucket_of",
        "_forced",
        "_forced_places",
        "_off",
        "_outside",
        "_starts",
        "_taking_part",
        "_targets",
        "_untargeted",
    )

    def __init__(
        self,
        name: str,
        definition: Definition,
        encode: Callable[[Any], Any] = lambda value: value,
        convert: Convert | None = None,
    ) -> None:
        """`encode` converts each variant's value, once, to the form in which `assign` returns it."""
        off, sole = definition.off_variant, definition.sole_variant
        values = {each.name: encode(each.value) for each in definition.variants}
        first = next(iter(values.items()))
        self._starts = [each.start for each in definition.ranges()]
        self._bucket_of = HASHES[definition.hash](name)
        self._off = Variant(off.name, encode(off.value), "off") if definition.enabled is False else None
        self._taking_part = [Variant(*each, "split") for each in values.items()]
        self._outside = Variant(*first, "traffic")
        self._untargeted = Variant(*first, "target")
        self._forced = [Variant(each, values[each], "forced") for each, _ in definition.force]
        # Map users to indexes into `_forced`, not to variants: the garbage collector need not scan a dict of
        # strings and integers.
        self._forced_places = {user: at for at, (_, users) in enumerate(definition.force) for user in users}
        self._targets: list[tuple[Target, list[int], Variant]] = []
        """One tuple for each share of traffic, the highest share first. It holds the rules with that share,
        the bucket at which each variant's range ends, and the variant to return if the caller names no
        user."""
        for traffic, rules in sorted(definition.by_traffic().items(), reverse=True):
            if sole is not None and traffic == BUCKETS:
                without_user = Variant(sole.name, values[sole.name], "match")
            else:
                without_user = Variant(*first, "no_user") if traffic else self._outside
            ends = [each.stop for each in definition._replace(traffic=traffic).ranges()]
            self._targets.append((Target(*rules, convert=convert), ends, without_user))

    def assign(self, user: str | None, attributes: Mapping[str, Any]) -> Variant:
        if self._off is not None:
            return self._off
        if user in self._forced_places:
            return self._forced[self._forced_places[user]]
        for target, ends, without_user in self._targets:
            if target.covers(user, attributes):
                if user is None:
                    return without_user
                bucket = self._bucket_of(user)
                place = bisect_right(self._starts, bucket) - 1
                return self._taking_part[place] if bucket < ends[place] else self._outside
        return self._untargeted
