"""The requests and plans of work queues. This module does no I/O: callers pass in the clock.

A worker's hold on an item is a claim, like a lock (`coordination.py`): it expires unless it is renewed, and
the client counts its TTL from the moment at which it sent the take or the last renewal.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

from kvstore.client import arguments, codec
from kvstore.client.api_calls import ACCEPT_MSGPACK
from kvstore.client.codec import Garbled
from kvstore.client.coordination import RELEASE_S_MAX, RENEWALS_PER_TTL, Claim
from kvstore.client.exchange import Event, Reply, Sleep
from kvstore.client.plan import ApiCall, ClientCore, Kind, Plan, execute
from kvstore.client.session import Ticket
from kvstore.errors import InvalidArgument, ItemLost, NotApplied
from kvstore.reserved import queue_tag

POLL_S = 10.0
"""How long one request waits for an item."""


@dataclass(frozen=True, slots=True)
class QueueInfo:
    """The numbers of a queue's items."""

    name: str
    waiting: int
    """The items that a take can get now."""
    held: int
    """The items that workers hold, or have given back with a delay that has not passed."""


class Taken(NamedTuple):
    id: int
    value: bytes
    deliveries: int
    token: str


class QueueCalls:
    """Builds the requests for one queue."""

    def __init__(self, name: str | bytes) -> None:
        encoded = arguments.octets(name, "the name of a queue")
        if not encoded:
            raise InvalidArgument("the name of a queue must have at least one byte")
        self._path = f"/v1/queues/{codec.path_segment(encoded)}"
        self._key = queue_tag(encoded)

    def put(self, value: str | bytes) -> ApiCall[int]:
        body = codec.value_bytes(value)
        return ApiCall(Kind.WRITE, "POST", f"{self._path}/items", _field("id"), body, key=self._key)

    def take(self, ttl_s: float, wait_s: float) -> ApiCall[Taken | None]:
        def waiting(left_s: float) -> tuple[str, bytes]:
            wait = codec.milliseconds(left_s) if left_s > 0 else None
            return codec.query(f"{self._path}/take", ttl=codec.milliseconds(ttl_s), wait=wait), b""

        call = ApiCall(Kind.WRITE, "POST", waiting(wait_s)[0], _taken, b"", (ACCEPT_MSGPACK,), self._key)
        return call._replace(wait_s=wait_s, waiting=waiting)

    def withdraw(self, ticket: Ticket) -> ApiCall[None]:
        """Give back whatever the take that was sent with `ticket` has got."""
        target = f"{self._path}/take?withdraw=1"
        return ApiCall(Kind.REPEATABLE, "POST", target, lambda _: None, b"", ticket.headers, self._key)

    def keep(self, token: str) -> ApiCall[float]:
        """Renew a hold. The result is its TTL in seconds."""
        target, ttl_ms = self._of(token, "keepalive"), _field("ttl_ms")
        return ApiCall(Kind.REPEATABLE, "PUT", target, lambda reply: ttl_ms(reply) / 1000, key=self._key)

    def ack(self, token: str) -> ApiCall[None]:
        return ApiCall(Kind.WRITE, "POST", self._of(token, "ack"), lambda _: None, key=self._key)

    def release(self, token: str, delay_s: float) -> ApiCall[Any]:
        delay = codec.milliseconds(delay_s) if delay_s else None
        target = codec.query(self._of(token, "release"), delay=delay)
        return ApiCall(Kind.WRITE, "POST", target, lambda _: None, key=self._key)

    def info(self) -> ApiCall[QueueInfo]:
        return ApiCall(
            Kind.READ, "GET", self._path, lambda reply: _info(codec.document(reply)), key=self._key
        )

    def delete(self) -> ApiCall[int]:
        return ApiCall(Kind.WRITE, "DELETE", self._path, _field("deleted"), key=self._key, is_long=True)

    def _of(self, token: str, action: str) -> str:
        return f"{self._path}/{codec.path_segment(arguments.octets(token, 'a token') or b'-')}/{action}"


def _field(name: str) -> Callable[[Reply], int]:
    return lambda reply: codec.integer(codec.document(reply), name)


def _taken(reply: Reply) -> Taken | None:
    if reply.status == 204:
        return None
    fields = codec.document(reply)
    if not isinstance(fields.get("token"), str):
        raise Garbled("an item without a token")
    value, deliveries = codec.octets(fields, "value"), codec.integer(fields, "deliveries")
    return Taken(codec.integer(fields, "id"), value, deliveries, fields["token"])


def _info(fields: Any, prefix: str = "") -> QueueInfo:
    if not isinstance(fields, dict) or not isinstance(fields.get("name"), str):
        raise Garbled("expected a queue")
    name = fields["name"].removeprefix(prefix)
    return QueueInfo(name, codec.integer(fields, "waiting"), codec.integer(fields, "held"))


def all_queues(
    core: ClientCore, namespace: bytes, prefix: bytes, page_timeout_s: float, start: Event
) -> Plan[list[QueueInfo]]:
    """List the queues below `namespace + prefix`, by their names within the namespace."""

    def page(reply: Reply) -> tuple[list[QueueInfo], str | None]:
        fields = codec.document(reply)
        queues, cursor = fields.get("queues"), fields.get("next")
        if not isinstance(queues, list):
            raise Garbled("expected queues")
        infos = [_info(each, namespace.decode()) for each in queues]
        return infos, cursor if isinstance(cursor, str) else None

    found: list[QueueInfo] = []
    event, cursor = start, None
    while True:
        target = codec.query("/v1/queues", prefix=namespace + prefix, cursor=cursor)
        queues, cursor = yield from execute(
            core, ApiCall(Kind.READ, "GET", target, page), page_timeout_s, event
        )
        found += queues
        if cursor is None:
            return sorted(found, key=lambda each: each.name)
        event = yield Sleep(0.0)  # to learn the current time


class Taking:
    """Takes one item. If `take` fails or is cancelled, it may have got one, which `give_up` gives back."""

    def __init__(self, core: ClientCore, calls: QueueCalls, ttl_s: float, clock: Callable[[], float]) -> None:
        self._core, self._calls, self._ttl_s, self._clock = core, calls, ttl_s, clock
        self._token: str | None = None
        self._ticket: Ticket | None = None
        """The identity of a request whose outcome is unknown. It stays open, so that the store remembers."""

    def take(self, wait_s: float, timeout_s: float, start: Event) -> Plan[tuple[Taken, Claim] | None]:
        """Wait for an item, and return it with its claim. The result is None when `wait_s` has passed."""
        clock, ttl_s, event = self._clock, self._ttl_s, start
        until = clock() + wait_s
        while True:
            sent_at = clock()
            poll_s = min(max(0.0, until - sent_at), POLL_S)
            try:
                taken = yield from self._ask(poll_s, timeout_s, event)
                if taken is not None:
                    self._token = taken.token
                    claim = Claim(self._calls.keep(taken.token), ttl_s, sent_at, clock, has_token=False)
                    if clock() - sent_at > ttl_s / (2 * RENEWALS_PER_TTL):
                        # We do not know when during the wait the TTL began. A renewal gives a known start.
                        yield from claim.renew(self._core, timeout_s, (yield Sleep(0.0)))
                    return taken, claim
                if clock() >= until or not poll_s:
                    return None
            except ItemLost:
                self._token = None  # it came back before this worker learned of it
            event = yield Sleep(0.0)

    def _ask(self, poll_s: float, timeout_s: float, event: Event) -> Plan[Taken | None]:
        call = self._calls.take(self._ttl_s, poll_s)._replace(on_identity=self._set_ticket)
        try:
            taken = yield from execute(self._core, call, poll_s + timeout_s, event)
        except NotApplied:
            self._set_ticket(None)
            raise
        self._set_ticket(None)
        return taken

    def _set_ticket(self, ticket: Ticket | None) -> None:
        if ticket is not None:
            ticket.keep_open()
        earlier, self._ticket = self._ticket, ticket
        if earlier is not None:
            earlier.finish()

    def give_up(self, start: Event) -> Plan[None] | None:
        if self._ticket is not None:
            return self._withdraw(self._ticket, start)
        if self._token is None:
            return None
        return execute(self._core, self._calls.release(self._token, 0.0), RELEASE_S_MAX, start)

    def _withdraw(self, ticket: Ticket, start: Event) -> Plan[None]:
        try:
            yield from execute(self._core, self._calls.withdraw(ticket), RELEASE_S_MAX, start)
        finally:
            self._set_ticket(None)
