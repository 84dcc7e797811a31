"""Tracks the sockets accepted from each peer: which one is its current link, and which process it is from.

A peer has one link per *lane* (class of traffic), opened by a Hello message. A Hello does not name its
intended receiver. A peer that dials an old address of another node may reach this node, and hangs up when it
sees our Hello. So a new socket replaces older ones only with its first frame after the Hello.

Each process picks a random number, its *epoch*. A new epoch means a restart if the earlier process has gone
silent. If it has not, two processes are running as the same node.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final

from kvstore.base.runtime.protocols import Lane
from kvstore.types import NodeId
from kvstore.wire.peer import Hello

SOCKETS_PER_LANE_MAX: Final = 4
"""The most sockets kept per peer and lane. Besides its link, a peer may have sockets here that it meant for
other nodes."""


@dataclass(slots=True, eq=False)
class InLink:
    """One accepted socket. `abort` closes it."""

    hello: Hello
    heard_at: float
    connection: object
    abort: Callable[[], None]
    is_link: bool = False
    """The socket has carried a frame and has not been replaced."""
    received_bytes: int = 0


class InLinks:
    """The accepted sockets of all peers. A peer's process counts as running if it was heard on an open socket
    within `silence_s`."""

    def __init__(self, silence_s: float) -> None:
        self._silence_s = silence_s
        self._by_node: dict[NodeId, list[InLink]] = {}
        """The sockets of each node, oldest first. They all have the same epoch."""

    def __iter__(self) -> Iterator[InLink]:
        return (in_link for in_links in self._by_node.values() for in_link in in_links)

    def received_bytes(self, node: NodeId, lane: int) -> int:
        return sum(each.received_bytes for each in self._by_node.get(node, ()) if each.hello.lane == lane)

    def refusal(self, theirs: Hello, now: float) -> str | None:
        """The reason for refusing `theirs` if another process of the same node is running, or else None."""
        if not (heard := self._heard_of_another(theirs, now)):
            return None
        first, second = heard[0].hello.address.peer, theirs.address.peer
        return f"node {theirs.node} runs twice: at {first}, and as a second process at {second}"

    def runs_twice(self, theirs: Hello, now: float) -> bool:
        """Whether the other process is heard on the control lane, which carries its heartbeats. On a thin
        link, the other lanes can deliver their backlog long after a process has ended."""
        return any(each.hello.lane == Lane.CONTROL for each in self._heard_of_another(theirs, now))

    def heard(self, now: float) -> dict[NodeId, int]:
        """The epoch of each peer whose process is running."""
        return {each.hello.node: each.hello.epoch for each in self if now - each.heard_at < self._silence_s}

    def _heard_of_another(self, theirs: Hello, now: float) -> list[InLink]:
        return [
            each
            for each in self._by_node.get(theirs.node, ())
            if each.hello.epoch != theirs.epoch and now - each.heard_at < self._silence_s
        ]

    def add(self, in_link: InLink) -> None:
        """Add a socket whose Hello was accepted, and close the sockets of the node's earlier process."""
        hello = in_link.hello
        in_links = self._by_node.setdefault(hello.node, [])
        self._drop([each for each in in_links if each.hello.epoch != hello.epoch])
        in_links.append(in_link)
        self._drop(self._on_lane_of(in_link)[:-SOCKETS_PER_LANE_MAX])

    def make_link(self, in_link: InLink) -> bool:
        """Make a socket the link of its lane on its first frame, and close the older sockets. False if this
        socket has been closed itself: frames still in its buffer are outdated."""
        in_links = self._on_lane_of(in_link)
        if in_link in in_links:
            self._drop(in_links[: in_links.index(in_link)])
            in_link.is_link = True
        return in_link.is_link

    def remove(self, in_link: InLink) -> None:
        in_link.is_link = False
        in_links = self._by_node[in_link.hello.node]
        if in_link in in_links:
            in_links.remove(in_link)

    def drop_all(self) -> None:
        self._drop(list(self))

    def _on_lane_of(self, in_link: InLink) -> list[InLink]:
        return [each for each in self._by_node[in_link.hello.node] if each.hello.lane == in_link.hello.lane]

    def _drop(self, in_links: list[InLink]) -> None:
        for in_link in in_links:
            self.remove(in_link)
            in_link.abort()
