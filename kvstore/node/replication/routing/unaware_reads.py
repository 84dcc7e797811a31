"""Refuses the reads that a node has let in before it learned that its cluster is a standby.

The ports ask whether old data will do only when a request arrives. A node that was down or cut off while its
cluster became a standby learns that from the next report of a leader (`shard_facts.py`), and may find the
leader sooner. So a read that was let in without that knowledge fails if the replica that answers it is a
standby's. Another node says so in its reply.

No read fails once the node knows of a promotion: all shards then have the last cut, and the promotion itself
must read those that it has not opened yet.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from kvstore.errors import NotReady
from kvstore.node.replication.calls import BaseCall, Call, ReadAnswer
from kvstore.node.replication.host import Host
from kvstore.types import META_SHARD

FROM_STANDBY: Final = "standby"
"""A field of the `ForwardReply` to a read."""


class OnStandby(NotReady):
    """A standby has refused a read. Callers see `not-ready`."""


class UnawareReads:
    def __init__(self, host: Host) -> None:
        self._host = host
        self.is_known: Callable[[], bool] = bool
        """Whether the ports take the cluster for a standby, or know that it has been promoted."""

    def guard(self, call: BaseCall[Any]) -> None:
        """Call this for each call of a shard that this node does not lead."""
        if call.is_write or call.is_direct or call.shard == META_SHARD:
            return
        if call.done is not None and type(call.done) is not _Guard and not self.is_known():
            call.done = _Guard(self._host, call.done)


def is_from_standby(host: Host, answer: ReadAnswer[Any]) -> bool:
    """Whether a replica of this node has given the answer, and is a standby's."""
    replica = host.replicas.get(answer.shard)
    return replica is not None and replica.machine.is_standby and not answer.is_remote


def refuse_if_guarded(call: Call) -> None:
    if type(call.done) is _Guard:
        call.fail(_refusal())


@dataclass(slots=True)
class _Guard:
    host: Host
    done: Callable[[Any, BaseException | None], None]

    def __call__(self, answer: Any, error: BaseException | None) -> None:
        if answer is not None and is_from_standby(self.host, answer):
            answer, error = None, _refusal()
        self.done(answer, error)


def _refusal() -> OnStandby:
    detail = "this cluster has become a standby, and serves only reads that ask for stale data: ask again"
    return OnStandby(detail, retry_after=0)
