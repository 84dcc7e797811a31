"""The client's end of a watch in a staged test."""

import json
from collections.abc import Callable
from typing import Any

from kvstore.base.http.messages import Request, Response
from kvstore.types import NodeId
from tests.sim.stages.script import Script

KINDS = ("put", "delete", "expire")


class Stream:
    """The client's end of a watch. It applies backpressure after `room` pieces."""

    def __init__(
        self, script: Script, at: NodeId, query: str = "", room: int = 1_000_000, *, waits: bool = True
    ) -> None:
        self.room = room
        self.is_open = True
        self.is_ended = False
        self.status = 0
        self.pieces: list[bytes] = []
        self._on_drain: Callable[[], None] | None = None
        process = script.process(at)
        self._runtime = process.runtime
        self.request = script.cluster.open(process, "GET", "/v1/watch" + query, {}, self)
        if waits:
            script.run_until(lambda: self.status != 0, 7.0, "the watch is answered")
            assert self.status == 200, b"".join(self.pieces)

    def answer(self, request: Request, response: Response) -> None:
        self.status = response.status
        self.pieces.append(response.body)

    def open_stream(self, request: Request, response: Response) -> Stream:
        self.status = response.status
        return self

    def write(self, piece: bytes) -> bool:
        self.pieces.append(piece)
        self.room -= 1
        return self.room > 0

    def on_drain(self, callback: Callable[[], None]) -> None:
        self._on_drain = callback

    def end(self) -> None:
        self.is_ended = True

    def drain(self, room: int = 1_000_000) -> None:
        self.room = room
        callback, self._on_drain = self._on_drain, None
        if callback is not None:
            self._runtime.call_soon(callback)

    @property
    def lines(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in b"".join(self.pieces).splitlines()]

    @property
    def events(self) -> list[dict[str, Any]]:
        return [line for line in self.lines if line["type"] in KINDS]

    @property
    def values(self) -> list[str | None]:
        return [event.get("value") for event in self.events]

    @property
    def types(self) -> list[str]:
        return [line["type"] for line in self.lines]
