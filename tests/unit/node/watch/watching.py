"""Watches on a node of a group, and their readers."""

from typing import Any

import msgspec

from kvstore.node.watch import Interest, Watches
from kvstore.node.watch.positions import behind
from kvstore.node.watch.watcher import Watcher
from kvstore.ports.http.watch_lines import STYLES
from kvstore.store import commands
from kvstore.types import NodeId
from tests.support.host_group import N1, SHARD, HostGroup

EVERYTHING = Interest(None, b"")


class Reader:
    """The caller's end of a stream. Signals back-pressure after `room` pieces, until `drain`."""

    def __init__(self, room: int = 1_000_000) -> None:
        self.room = room
        self.is_open = True
        self.is_ended = False
        self.pieces: list[bytes] = []
        self._on_drain: Any = None

    def write(self, piece: bytes) -> bool:
        assert not self.is_ended
        if not self.is_open:
            return False
        self.pieces.append(piece)
        self.room -= 1
        return self.room > 0

    def on_drain(self, callback: Any) -> None:
        self._on_drain = callback

    def end(self) -> None:
        self.is_ended = True

    def drain(self, room: int) -> None:
        self.room = room
        callback, self._on_drain = self._on_drain, None
        if callback is not None:
            callback()

    @property
    def lines(self) -> list[Any]:
        return [msgspec.json.decode(line) for line in b"".join(self.pieces).splitlines()]

    @property
    def events(self) -> list[tuple[int, str, str | None]]:
        """(revision, key, value) of every change."""
        kinds = ("put", "delete", "expire")
        return [
            (line["revision"], line["key"], line.get("value")) for line in self.lines if line["type"] in kinds
        ]


class Watching:
    def __init__(self, group: HostGroup, name: NodeId) -> None:
        node = group[name]
        self.group = group
        self.node = node
        self.watches = Watches(node.router, node.host.on_applied, node.runtime, 1000)  # type: ignore[arg-type]

    def open(
        self, interest: Interest = EVERYTHING, revision: int | None = None, room: int = 1_000_000, **more: Any
    ) -> tuple[Watcher, Reader]:
        """Open a watch for the changes after `revision`, by default from now."""
        reader = Reader(room)
        leader = self.group.leader()
        assert leader is not None
        newest = leader.replica().machine.revision
        at = behind(newest if revision is None else revision)
        style = STYLES[False, more.get("prev", False)]
        return self.watches.open(interest, style, {SHARD: at}, {SHARD: newest}, reader), reader


def put(group: HostGroup, key: str, value: str = "v") -> None:
    group.write(N1, commands.put(key.encode(), value.encode())).wait()


def put_all(group: HostGroup, keys: str) -> None:
    for key in keys:
        put(group, key)
    group.run(0.1)
