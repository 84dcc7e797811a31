"""The messages that test the links between nodes, and that carry calls around a broken link."""

from typing import Annotated

import msgspec
from msgspec import Meta

from kvstore.types import NodeId

type Name = Annotated[NodeId, Meta(min_length=1, max_length=128)]


class LaneProbe(msgspec.Struct, frozen=True, array_like=True, tag=130):
    """Asks for a LaneReport, to test a lane, which is one of the three connections to a peer. If the probe
    arrives, the lane has also delivered everything that was sent before the probe."""

    number: int
    lane: Annotated[int, Meta(ge=0, le=2)]
    is_broken: bool
    """Whether the sender's link to the receiver is down or has stalled."""
    padding: bytes = b""


class LaneReport(msgspec.Struct, frozen=True, array_like=True, tag=131):
    """Answers a LaneProbe with what has arrived from the probing node. If the probe was relayed, the report
    takes the same way back."""

    number: int
    """The number of the probe that this answers."""
    probes: tuple[int, int, int]
    """For each lane, the number of the last probe that arrived without a relay."""
    byte_counts: tuple[int, int, int]
    """For each lane, a count that changes whenever bytes arrive, even if they do not complete a frame."""
    unlinked: tuple[Name, ...]
    """The peers with which the sender has no working link."""


class Relayed(msgspec.Struct, frozen=True, array_like=True, tag=132):
    """A frame of calls or replies. `origin` sends it to a third node, which passes it on to `target`."""

    origin: Name
    target: Name
    lane: Annotated[int, Meta(ge=0, le=1)]
    frame: bytes
