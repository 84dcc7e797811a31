"""A connection to the Redis port of a simulated node."""

import io
from collections import deque
from collections.abc import Callable, Sequence
from random import Random
from typing import Any

from kvstore.ports.redis.resp.port import RedisPort
from tests.sim.world.cluster import Process

DELAY_S = (0.0002, 0.002)


class ErrorReply(str):
    pass


class Link:
    """The client's end. `on_reply` gets the replies in RESP2, with strings as text. A node that dies says
    nothing."""

    def __init__(self, process: Process, rng: Random, on_reply: Callable[[Any], None]) -> None:
        self.process = process
        self.is_open = True
        self._rng = rng
        self._on_reply = on_reply
        self._world = process.cluster.world
        self._arrives_at = {"node": 0.0, "client": 0.0}
        self._on_its_way: deque[Callable[[], None]] = deque()
        self._at_node(self._connect)

    def send(self, *commands: Sequence[object]) -> None:
        """Sends one pipeline, which sometimes arrives in two pieces."""
        packed = b"".join(map(_packed, commands))
        cut = self._rng.randrange(len(packed)) if self._rng.random() < 0.2 else 0
        for piece in filter(None, (packed[:cut], packed[cut:])):
            self._at_node(lambda piece=piece: self._connection.receive(piece))

    def close(self) -> None:
        if self.is_open:
            self.is_open = False
            self._at_node(lambda: self._connection.on_lost())

    def _connect(self) -> None:
        process = self.process
        if process.redis_port is None:
            process.redis_port = RedisPort(process.api.service.backend, process.redis.service)
        self._connection = process.redis_port.connect(_Socket(self), ("10.0.0.9", 1))

    def _at_node(self, action: Callable[[], None]) -> None:
        """Keeps the order even where a pause is extended, which reorders the events that wait for it."""
        self._on_its_way.append(action)
        self._travel("node", self.process.runtime.call_soon, lambda: self._on_its_way.popleft()())

    def _travel(self, to: str, deliver: Callable[..., None], *arguments: Any) -> None:
        self._arrives_at[to] = max(self._arrives_at[to], self._world.now + self._rng.uniform(*DELAY_S))
        self._world.at(self._arrives_at[to], deliver, *arguments)

    def from_node(self, content: bytes) -> None:
        """Empty content is the end of the connection."""
        self.process.runtime.when_done(self._travel, "client", self._receive, content)

    def _receive(self, content: bytes) -> None:
        self._world.stir(content)
        self.is_open = self.is_open and bool(content)
        stream = io.BytesIO(content)
        while self.is_open and stream.tell() < len(content):
            self._on_reply(_read_reply(stream))


class _Socket:
    """The node's end, of a client that reads at once."""

    is_paused = False

    def __init__(self, link: Link) -> None:
        self.write = link.from_node

    def unread_now(self) -> int:
        return 0

    def drop(self, **_: object) -> None:
        self.write(b"")

    def _ignore(self, *_: object) -> None:
        pass

    hang_up = drop
    hold_input = await_input = account = _ignore


def _packed(command: Sequence[object]) -> bytes:
    words = [str(word).encode() for word in command]
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words)


def _read_reply(stream: io.BytesIO) -> Any:
    line = stream.readline().decode()
    kind, text = line[0], line[1:-2]
    if kind in "+-":
        return text if kind == "+" else ErrorReply(text)
    if kind == ":":
        return int(text)
    if int(text) < 0:
        return None
    if kind == "$":
        return stream.read(int(text) + 2)[:-2].decode()
    return [_read_reply(stream) for _ in range(int(text))]
