"""Matches the replies of other nodes with the requests that wait for them."""

from collections.abc import Callable, Iterable
from typing import Any, Protocol

from kvstore.base.runtime.promises import Promise
from kvstore.base.runtime.protocols import Runtime
from kvstore.types import NodeId


class Numbered(Protocol):
    @property
    def id(self) -> int: ...


class PendingRequests[Reply: Numbered]:
    """The unanswered requests of one kind. This class gives out their ids, and the caller sends them. Pass a
    random `last_id`, so that late replies from before a restart match no request."""

    def __init__(self, last_id: int = 0) -> None:
        self._open: dict[int, Callable[[NodeId, Reply], None]] = {}
        self._last_id = last_id

    def open(self, until: Promise[Any], on_reply: Callable[[NodeId, Reply], None]) -> int:
        """Return the id for a new request. Its replies go to `on_reply`, until the promise is done."""
        number = self._last_id = self._last_id + 1
        self._open[number] = on_reply

        def close(_: object) -> None:
            del self._open[number]

        until.on_done(close)
        return number

    def expect(self, runtime: Runtime, timeout_s: float, silence: Exception) -> tuple[int, Promise[Reply]]:
        """Return the id for a request to one node, and a promise of its reply. The promise fails with the
        error `silence` after `timeout_s`."""
        promise = Promise[Reply]()
        timer = runtime.call_later(timeout_s, promise.fail, silence)
        promise.on_done(lambda _: timer.cancel())
        return self.open(promise, lambda _, reply: promise.resolve(reply)), promise

    def collect(self, nodes: Iterable[NodeId], replies: dict[NodeId, Any]) -> tuple[int, Promise[Any]]:
        """Return the id for a request to `nodes`, and a promise of the dict `replies`, which is filled as
        they answer. The last reply resolves the promise; on a timeout the caller must do that."""
        promise, waited = Promise[Any](), set(nodes)

        def on_reply(node: NodeId, reply: Reply) -> None:
            replies[node] = reply
            waited.discard(node)
            if not waited:
                promise.resolve(replies)

        return self.open(promise, on_reply), promise

    def on_reply(self, node: NodeId, reply: Reply) -> None:
        if reply.id in self._open:
            self._open[reply.id](node, reply)
