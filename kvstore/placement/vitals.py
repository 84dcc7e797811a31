"""The parts of a status report from which nodes are scored (`scores.py`)."""

import msgspec

from kvstore.types import NodeId


class Vitals(msgspec.Struct, frozen=True, array_like=True):
    """What a node has measured in the last few seconds."""

    sync_us: int | None
    """The median time of a log sync, or None if the node has written too little."""
    lag_us: int
    """The median delay of the node's event loop."""
    distance_us: int | None
    """The round-trip time within which the node reaches most machines, or None if it reaches no other."""
    unlinked: tuple[NodeId, ...] = ()
    """The peers that answer no heartbeats, or whose link loses data."""
    unsteady: tuple[NodeId, ...] = ()
    """The peers that have repeatedly gone silent and come back."""


class Penalty(msgspec.Struct, frozen=True, array_like=True):
    """Leaders avoid a node, or both ends of a link, until `age_s` reaches `delay_s`."""

    kind: str
    nodes: tuple[NodeId, ...]
    delay_s: float
    age_s: float
    """The time since the symptom was last seen."""
