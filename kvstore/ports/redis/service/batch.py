"""What a connection hands to the service: the commands that it has received, in their order.

A batch travels to the shard's leader as it is, so these structs are wire format.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property
from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta

from kvstore.ports.redis.engine.table import has_subcommands

STEPS_MAX: Final = 1000
WINDOW: Final = 16
"""The database whose keys are the store's ordinary keys."""

Command = Annotated[list[bytes], Meta(min_length=1)]
"""The name, in any case, and the arguments."""


class Watch(msgspec.Struct, frozen=True, array_like=True, gc=False):
    key: bytes
    revision: Annotated[int, Meta(ge=0)]
    """What `Redis.revision` gave when the client sent WATCH."""


class Multi(msgspec.Struct, frozen=True, dict=True):
    """The commands between MULTI and EXEC. Its reply is that of EXEC."""

    commands: list[Command | bytes]
    """A command that the connection has answered itself is here as its encoded reply."""
    watches: list[Watch] = []
    """Keys of the batch's database."""

    @cached_property
    def distinct(self) -> list[Command]:
        by_name = {words[0]: words for words in self.commands if type(words) is list}
        if names := set(filter(has_subcommands, by_name)):
            inner = (words for words in self.commands if type(words) is list and words[0] in names)
            by_name |= {b"|".join(words[:2]): words for words in inner}
        return list(by_name.values())


Step = Command | Multi


def distinct_commands(step: Step) -> Sequence[Command]:
    """One command of each name. A MULTI may have too many to look at each without a pause."""
    return step.distinct if isinstance(step, Multi) else (step,)


class Batch(msgspec.Struct, frozen=True, array_like=True):
    """The steps run in their order. Other batches may run between them."""

    database: Annotated[int, Meta(ge=0, le=WINDOW)]
    protocol: Literal[2, 3]
    steps: Annotated[list[Step], Meta(min_length=1, max_length=STEPS_MAX)]
    receivers: dict[bytes, int] = {}
    """What PUBLISH answers, by channel: the number of subscribers on the caller's node. The default is 0."""
    may_publish: bool = True
    """Whether the caller's grants let a script publish."""
    home: bytes = b""
    """In the window: a key of the shard that has all keys of the batch."""
