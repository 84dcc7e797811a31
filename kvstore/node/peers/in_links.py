"""The accepted sockets of each peer: which of them is its link, and which process is the peer.

A Hello does not say whom its sender is looking for. A peer that dials an old address of another node may
reach this one, and hangs up when it sees the answer. So a new socket replaces the older ones only with its
first frame.

Each process has a random epoch. A new epoch is a restart if the earlier process has gone silent, and a copy
of the node if it has not.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final

from kvstore.types import NodeId
from kvstore.wire.peer import Hello

SOCKETS_PER_LANE_MAX: Final = 4
"""Of one peer: its link, and calls that were meant for other nodes."""


@dataclass(slots=True, eq=False)
class InLink:
    """One accepted socket. `abort` closes it."""

    hello: Hello
    heard_at: float
    connection: object
    abort: Callable[[], None]
    is_link: bool = False
    """It has carried a frame, and has not been replaced."""


class InLinks:
    """A process that was heard within `silence_s` on an open socket counts as running."""

    def __init__(self, silence_s: float) -> None:
        self._silence_s = silence_s
        self._by_node: dict[NodeId, list[InLink]] = {}
        """The oldest first. All of one node have the same epoch."""

    def __iter__(self) -> Iterator[InLink]:
        return (in_link for in_links in self._by_node.values() for in_link in in_links)

    def refusal(self, theirs: Hello, now: float) -> str | None:
        """Why the sender of `theirs` is not taken for its node; None if it is."""
        for in_link in self._by_node.get(theirs.node, ()):
            if in_link.hello.epoch != theirs.epoch and now - in_link.heard_at < self._silence_s:
                first, second = in_link.hello.address.peer, theirs.address.peer
                return f"{runs_twice(theirs.node)}: at {first}, and as a second process at {second}"
        return None

    def add(self, in_link: InLink) -> None:
        """Take a socket whose Hello was not refused. The sockets of an earlier process are closed."""
        hello = in_link.hello
        in_links = self._by_node.setdefault(hello.node, [])
        self._drop([each for each in in_links if each.hello.epoch != hello.epoch])
        in_links.append(in_link)
        self._drop(self._on_lane_of(in_link)[:-SOCKETS_PER_LANE_MAX])

    def make_link(self, in_link: InLink) -> bool:
        """The socket has brought a frame, so the older ones of its lane are dead, whatever TCP thinks.
        False if it was closed itself: what its buffer still holds is from before."""
        in_links = self._on_lane_of(in_link)
        if in_link in in_links:
            self._drop(in_links[: in_links.index(in_link)])
            in_link.is_link = True
        return in_link.is_link

    def remove(self, in_link: InLink) -> None:
        """The socket has ended."""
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


def runs_twice(node: NodeId) -> str:
    """How the refusal of a second process begins. That process recognises it by these words."""
    return f"node {node} runs twice"
