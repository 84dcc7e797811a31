"""Turns that clients take before they read, and keep until they commit.

Rivals must meet in the same lines (`lines.py`), whichever nodes they ask. So these are kept by the leader of
one shard (`placement.turn_key`), and other nodes forward to it. If that leader is missing or late, the
transaction goes on without a turn.
"""

from collections.abc import Sequence
from enum import StrEnum
from typing import Any, Final

from kvstore import levels
from kvstore.base.runtime.promises import Promise
from kvstore.base.runtime.protocols import Runtime
from kvstore.base.runtime.turns import detach
from kvstore.errors import KvError
from kvstore.node.replication.calls import Done, Handler, ReadAnswer, UnloggedCall
from kvstore.node.replication.replica import Replica
from kvstore.node.replication.routing.router import Router
from kvstore.node.txn.lines import LAPSE_S, Lines
from kvstore.wire.turn_messages import ForwardTurn, TurnRequest

POLL_S: Final = 0.5
"""The longest that one request waits. The client then asks again, and so notices a node that hangs."""


class TurnState(StrEnum):
    NONE = "none"
    CROWDED = "crowded"
    """Like NONE, and others that have no turn yet were still ahead."""
    WAITING = "waiting"
    """The place is kept for the next request."""
    HELD = "held"


class Turns:
    def __init__(self, router: Router, runtime: Runtime, lines: Lines) -> None:
        self._router = router
        self._now = runtime.now
        self._lines = lines
        self._handler = Handler(self._at_leader, ForwardTurn, is_deferred=True)
        router.on_unlogged(ForwardTurn, self._on_forwarded)

    async def take(
        self, user: str, turn_id: str, home: bytes, keys: Sequence[bytes], wait_s: float, deadline: float
    ) -> tuple[TurnState, bytes | None]:
        """Wait for the turn at `keys`, at the leader of the key `home`. `wait_s` is the caller's patience
        over all its requests. Also returns a key at which others were ahead, if there is one."""
        if not (keys and self.is_kept(home)):
            return TurnState.NONE, None
        left_s = deadline - self._now()
        poll_s = max(0.0, min(wait_s, POLL_S, left_s / 2))
        request = TurnRequest(user, turn_id, [*keys], int(poll_s * 1000), is_last=poll_s == wait_s)
        answer: Promise[ReadAnswer[Any]] = Promise()
        # A quarter of the request's time stays for its read.
        self._send(home, request, self._now() + min(poll_s + LAPSE_S, left_s * 3 / 4), answer.settle)
        try:
            state, behind = (await answer).value
        except KvError:
            return TurnState.NONE, None
        return TurnState(state), behind

    def end(self, user: str, turn_id: str, home: bytes) -> None:
        if self.is_kept(home):
            self._send(home, TurnRequest(user, turn_id, []), self._now() + LAPSE_S, lambda *_: None)

    def is_kept(self, home: bytes) -> bool:
        router = self._router
        return router.level >= levels.TURNS and router.hears_leader(router.shard_of(home))

    def _send(self, home: bytes, request: TurnRequest, deadline: float, done: Done) -> None:
        shard = self._router.shard_of(home)
        self._router.dispatch(
            UnloggedCall(shard, deadline, done, home, request=request, handler=self._handler)
        )

    def _on_forwarded(self, message: ForwardTurn, deadline: float, done: Done) -> None:
        shard, request = message.shard, message.request
        call = UnloggedCall(shard, deadline, done, is_forwarded=True, request=request, handler=self._handler)
        self._router.dispatch(call)

    def _at_leader(self, replica: Replica, call: UnloggedCall[TurnRequest]) -> None:
        """The leadership is not confirmed, because a second keeper only costs conflicts."""
        detach(self._serve(call, replica.known_clock_ms))

    async def _serve(self, call: UnloggedCall[TurnRequest], clock_ms: int) -> None:
        request, state, behind = call.request, TurnState.NONE, None
        name = (request.user, request.id)
        if request.keys:
            has_turn, behind = await self._lines.wait(name, request.keys, min(request.wait_ms / 1000, POLL_S))
            if has_turn:
                state = TurnState.HELD
            elif behind is not None and not request.is_last:
                state = TurnState.WAITING
            elif not self._lines.is_next(name):
                state = TurnState.CROWDED
        if state in (TurnState.NONE, TurnState.CROWDED):
            self._lines.leave(name)
        call.finish(ReadAnswer(call.shard, [state.value, behind], clock_ms))
