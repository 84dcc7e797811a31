"""The unsent bytes of one stream. They stay in the pieces in which they came, so that a large answer is never
copied as a whole."""

from collections import deque


class Outbox:
    __slots__ = ("_pieces", "size")

    def __init__(self) -> None:
        self._pieces: deque[bytes | memoryview] | None = None
        """The queue is created on first use, because most answers are sent without one."""
        self.size = 0

    def add(self, piece: bytes) -> None:
        if piece:
            if self._pieces is None:
                self._pieces = deque()
            self._pieces.append(piece)
            self.size += len(piece)

    def move(self, count: int, output: bytearray) -> None:
        """Move the first `count` bytes to the end of `output`. `count` must not exceed `size`."""
        self.size -= count
        while count and self._pieces:
            piece = self._pieces.popleft()
            if len(piece) > count:
                whole = memoryview(piece)
                piece = whole[:count]
                self._pieces.appendleft(whole[count:])
            output += piece
            count -= len(piece)

    def clear(self) -> None:
        self._pieces = None
        self.size = 0
