"""What a port knows about a request, and passes to every operation of the service."""

from collections.abc import Callable
from typing import Protocol

from kvstore.base.reserve import caller_label
from kvstore.node.meta.access import Credentials
from kvstore.node.replication.calls import Requester
from kvstore.rules.access.caller import Caller
from kvstore.store.commands import RequestIdentity
from kvstore.types import ShardId

type Done[T] = Callable[[T | None, BaseException | None], None]
"""The callback of an operation. It gets either the result or the error."""


class Context(Requester, Protocol):
    """One request, independent of its protocol. Reading a property may raise InvalidArgument, because a port
    may parse it only then."""

    caller: Caller
    shard: ShardId | None
    """The shard that serves the whole request, or None if there is no single one. The service sets it."""
    started_s: float
    """When the request arrived. All times are in the clock of `Runtime.now`."""

    @property
    def timeout_s(self) -> float | None:
        """The timeout that the caller asked for. Without one, operations that wait choose their own."""

    @property
    def identity(self) -> RequestIdentity | None:
        """The session and sequence number by which a retried write is applied only once."""

    @property
    def credentials(self) -> Credentials:
        """The caller's credentials. Long requests are authenticated again with them, because users and roles
        can change."""

    @property
    def epoch(self) -> int | None:
        """The version of the caller's routing table, if the caller sends its requests straight to leaders."""

    @property
    def wants_redirect(self) -> bool:
        """The caller wants the address of the leader instead of having its request forwarded."""


def holder_of(context: Context) -> str:
    """The caller against which the request's watches count."""
    _, _, address = context.credentials
    return caller_label(context.caller.name, address)
