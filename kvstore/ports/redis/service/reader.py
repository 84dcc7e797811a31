"""Runs batches that only read, at any replica."""

from __future__ import annotations

from functools import partial
from typing import Final

from kvstore.base.runtime.promises import then
from kvstore.errors import KvError, Unavailable
from kvstore.node.replication.calls import Call, ReadAnswer
from kvstore.node.replication.replica import Replica
from kvstore.ports.redis.engine.outcomes import Work
from kvstore.ports.redis.service.parcel import Parcel, Ran, Replies, pack
from kvstore.ports.redis.service.steps import Steps
from kvstore.service.backend import Backend

READ_S_MAX: Final = 60.0
"""A read holds up no other command. So while its client is there, it may take longer than a request."""


def read(backend: Backend, replica: Replica, call: Call) -> None:
    """Answers the call of a parcel from one revision of `replica`, after a linearizable read of that."""

    def on_read(answer: ReadAnswer | None, error: BaseException | None) -> None:
        if error is not None:
            call.fail(error)
        elif answer is None or answer.shard != replica.shard:
            call.fail(Unavailable(f"shard {replica.shard} has split"))
        elif answer.is_remote:
            # This replica has lost touch with its group. Even at the same revision it may lack locks.
            backend.router.dispatch(call)
        else:
            steps = Steps(backend, replica)
            steps.overrun = partial(_overrun, backend, call)
            then(steps.drive(_run(steps, call.payload)), on_ran)

    def on_ran(ran: Ran | None, error: BaseException | None) -> None:
        if error is None:
            call.finish(ReadAnswer(replica.shard, pack(ran), replica.known_clock_ms))
        else:
            call.fail(error if isinstance(error, KvError) else KvError(f"internal error ({error!r})"))

    backend.router.read_then(
        replica.shard, ("revision",), "linearizable", call.deadline, on_read, None, call.key
    )


def _overrun(backend: Backend, call: Call, ran_s: float) -> str | None:
    if call.done is None:
        return "ERR the client has left"
    limit_s = backend.config.timeouts.request_s
    # Another node does not wait longer for its answer.
    if not (call.is_forwarded or call.payload.gives_up):
        limit_s = max(limit_s, READ_S_MAX)
    return f"ERR the command ran longer than its limit of {limit_s:g} s" if ran_s >= limit_s else None


def _run(steps: Steps, parcel: Parcel) -> Work[Ran]:
    replies: list[Replies] = []
    for batch in parcel.batches:
        replies.append((yield from steps.run(batch)))
    return Ran(replies)
