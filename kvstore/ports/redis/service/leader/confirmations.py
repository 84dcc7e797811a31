"""Confirms that a blocked client is still connected, before it is given an element or a stream's entries.

An element that is popped for a client that has gone is lost, and a frozen or cut-off node cannot report such
a disconnect. So the leader first answers `Waiting`, which makes the client's node resend the request at once.
The running batch of commands waits for the resend, so blocked clients are still served in order and before
the next command. If the node stays silent, its client is skipped until the request is resent.
The first time that a batch needs a confirmation, it asks for those of all clients that the batch is likely to
serve (`forecast.py`)."""

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final

from kvstore.base.runtime.promises import Promise
from kvstore.base.runtime.protocols import Runtime
from kvstore.ports.redis.engine.layout import Kind
from kvstore.ports.redis.engine.outcomes import Work
from kvstore.ports.redis.service.leader.pending import PendingRequest, Wait
from kvstore.types import NodeId

CONFIRM_S_MAX: Final = 0.2
"""The leader waits this long for a node to confirm that its blocked client is still connected. The shard's
Redis writes wait too, so a node that stayed silent is not waited for again."""
_AHEAD_MAX: Final = 255


class Confirmations:
    """Checks with a blocked client's node that the client is still connected. The callback `ask` tells that
    node to resend the client's request, and the resent request is the confirmation."""

    def __init__(self, runtime: Runtime, me: NodeId, ask: Callable[[PendingRequest], None]) -> None:
        self._runtime = runtime
        self._me = me
        self._ask = ask
        self._commit_number = 0
        self._ahead_count = 0
        """If a blocked client needs a confirmation that `forecast.py` did not predict, this many clients
        queued behind it are confirmed in the same round trip. The number starts at 0 in each batch, and about
        doubles with each round trip."""
        self._silent: set[NodeId] = set()
        self._awaited: tuple[PendingRequest, Promise[None]] | None = None

    def close(self) -> None:
        """Drops `ask`, which refers to this object's owner: that cycle would keep both in memory."""
        self._ask = lambda pending: None

    def begin_commit(self) -> None:
        self._commit_number += 1
        self._ahead_count = 0

    def turns_down(self, pending: PendingRequest, wait: Wait) -> bool:
        """Returns True if the blocked request must be skipped for now, because its client may have gone. A
        node that has missed a confirmation before is asked to confirm this client, but is not waited for."""
        if pending.request.origin in self._silent and self._must_ask(pending):
            if pending.calls:
                self._ask(pending)
            wait.is_skipped = True
        return wait.is_skipped or pending.request.ends_early

    def confirm(
        self,
        pending: PendingRequest,
        wait: Wait,
        likely: Iterator[PendingRequest],
        later: Iterator[PendingRequest],
    ) -> Work[bool]:
        """Returns whether the blocked client is known to be connected, and so may be served now. `likely` are
        the requests that the batch is expected to serve, and `later` those that wait behind this one for the
        same key. Call `turns_down` first."""
        if self._must_ask(pending):
            if pending.calls or not self._ahead_count:
                ahead = islice(later, self._ahead_count) if self._ahead_count else islice(likely, _AHEAD_MAX)
                for each in (pending, *ahead):
                    if self._must_ask(each) and each.calls:
                        self._ask(each)
                self._ahead_count = min(2 * self._ahead_count + 1, _AHEAD_MAX)
            yield from self._await(pending)
            if self._must_ask(pending):
                wait.is_skipped = True
                self._silent.add(pending.request.origin)
        return pending.wait is wait and not pending.request.ends_early and not self._must_ask(pending)

    def on_resent(self, pending: PendingRequest, wait: Wait) -> None:
        self._silent.discard(pending.request.origin)
        # The resend proves that the client is connected, but only for the current batch. If the client has
        # already lost its turn, let the resend count for the next batch, or a slow link would starve the
        # client.
        wait.confirmed_for_commit = self._commit_number + wait.is_skipped
        wait.is_skipped = False
        self.stop_awaiting(pending)

    def stop_awaiting(self, pending: PendingRequest) -> None:
        if self._awaited is not None and self._awaited[0] is pending:
            self._runtime.call_soon(self._awaited[1].resolve, None)

    def _must_ask(self, pending: PendingRequest) -> bool:
        """Whether the client's node must confirm that the client is connected before it is served. That is
        not needed for a request that has only just arrived, or for XREAD, which removes nothing."""
        wait, request = pending.wait, pending.request
        if wait is None or request.ends_early or request.origin == self._me or pending.is_in_commit:
            return False
        return wait.kind != Kind.STREAM and wait.confirmed_for_commit < self._commit_number

    def _await(self, pending: PendingRequest) -> Work[None]:
        answered: Promise[None] = Promise()
        timer = self._runtime.call_later(CONFIRM_S_MAX, answered.resolve, None)
        self._awaited = pending, answered
        yield answered
        self._awaited = None
        timer.cancel()
