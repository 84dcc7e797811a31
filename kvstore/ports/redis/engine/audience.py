"""Counts the subscribers of channels, for PUBLISH and PUBSUB."""

import re
from collections.abc import Callable, Sequence
from enum import Enum, IntFlag
from functools import partial
from typing import Final

from kvstore.ports.redis.engine import globs
from kvstore.ports.redis.engine.outcomes import Work
from kvstore.ports.redis.engine.replies import CommandError, Reply

_STEPS_PER_UNIT: Final = 2048
_EVENT_CHANNEL: Final = re.compile(rb"__key(?:space|event)@(?:([0-9]|1[0-5])__:)?")


class Kind(Enum):
    """A kind of subscription, with the command that makes it."""

    CHANNEL = b"subscribe"
    PATTERN = b"psubscribe"
    SHARD = b"ssubscribe"


class Route(IntFlag):
    """Marks a stored message as sent by SPUBLISH, or as a keyspace notification. The values are stored on
    disk, so they must not change."""

    SHARD = 1
    KEYSPACE = 2
    KEYEVENT = 4


type Pace = Callable[[int], Sequence[None]]
"""Takes the amount of work just done, and returns a pause to `yield from` if the event loop needs a turn."""
type MayUse = Callable[[bytes], bool]
"""Takes a channel, and returns whether the caller may see it and publish on it."""


def is_denied(channel: bytes, denied_databases: Sequence[int]) -> bool:
    """Whether the channel carries keyspace notifications of one of `denied_databases`, which the caller may
    not access. A name that starts with `__keyspace@` or `__keyevent@` but names no database is denied too,
    because patterns such as `__keyevent@*` match it."""
    found = _EVENT_CHANNEL.match(channel)
    return found is not None and (found[1] is None or int(found[1]) in denied_databases)


class Counts:
    """The number of subscribers of each channel and pattern at one node."""

    def __init__(self) -> None:
        self.of: dict[Kind, dict[bytes, int]] = {kind: {} for kind in Kind}
        self._matchers: dict[bytes, Callable[[bytes], object]] = {}
        self.patterns = globs.PatternIndex()

    def set(self, kind: Kind, name: bytes, count: int) -> None:
        if count:
            if kind is Kind.PATTERN and name not in self.of[kind]:
                self.patterns.add(name)
            self.of[kind][name] = count
        elif self.of[kind].pop(name, 0) and kind is Kind.PATTERN:
            self._matchers.pop(name, None)
            self.patterns.remove(name)

    def by_pattern(self, channel: bytes, pace: Pace) -> Work[int]:
        total, patterns = 0, self.of[Kind.PATTERN]
        for pattern in self.patterns.candidates(channel):
            work = 1 + len(pattern) * len(channel) // _STEPS_PER_UNIT
            if count := patterns.get(pattern):
                if (matches := self._matchers.get(pattern)) is None:
                    matches = self._matchers[pattern] = globs.matcher(pattern)
                    work += 10 + len(pattern)
                total += count if matches(channel) else 0
            yield from pace(work)
        return total


type Audience = Sequence[Counts]
"""The subscriber counts of each node. They may change while a command yields to the event loop."""


def receivers(audience: Audience, kind: Kind, channel: bytes, pace: Pace) -> Work[int]:
    total = 0
    for counts in audience:
        total += counts.of[kind].get(channel, 0)
        if kind is Kind.CHANNEL and counts.of[Kind.PATTERN]:
            total += yield from counts.by_pattern(channel, pace)
    return total


def _matching(
    kind: Kind, audience: Audience, arguments: Sequence[bytes], pace: Pace, may_use: MayUse
) -> Work[list[bytes]]:
    if len(arguments) > 1:
        name = "SHARDCHANNELS" if kind is Kind.SHARD else "CHANNELS"
        raise CommandError(
            f"ERR unknown subcommand or wrong number of arguments for '{name}'. Try PUBSUB HELP."
        )
    pattern = arguments[0] if arguments else b"*"
    matches = globs.matcher(pattern)
    found: dict[bytes, None] = {}
    for counts in audience:
        for channel in list(counts.of[kind]):
            if matches(channel) and may_use(channel):
                found[channel] = None
            yield from pace(1 + len(pattern) * len(channel) // _STEPS_PER_UNIT)
    return list(found)


def _subscriber_counts(
    kind: Kind, audience: Audience, names: Sequence[bytes], pace: Pace, may_use: MayUse
) -> Work[Reply]:
    found: list[Reply] = []
    for name in names:
        found += name, sum(counts.of[kind].get(name, 0) for counts in audience) if may_use(name) else 0
        yield from pace(1)
    return found


def _pattern_count(
    audience: Audience, arguments: Sequence[bytes], pace: Pace, may_use: MayUse
) -> Work[Reply]:
    return len((yield from _matching(Kind.PATTERN, audience, (), pace, lambda _: True)))


REPORTS: Final[dict[str, Callable[[Audience, Sequence[bytes], Pace, MayUse], Work[Reply]]]] = {
    "pubsub|channels": partial(_matching, Kind.CHANNEL),
    "pubsub|numsub": partial(_subscriber_counts, Kind.CHANNEL),
    "pubsub|numpat": _pattern_count,
    "pubsub|shardchannels": partial(_matching, Kind.SHARD),
    "pubsub|shardnumsub": partial(_subscriber_counts, Kind.SHARD),
}
