"""The requests and plans of work queues. This module does no I/O: callers pass in the clock.

A worker's hold on an item is a claim, like a lock (`coordination.py`): it expires unless it is renewed, and
the client counts its TTL from the moment at which it sent the take or the last renewal.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from kvstore.client import arguments
from kvstore.client.api_calls import ACCEPT_MSGPACK
from kvstore.client.coordination import RELEASE_S_MAX, RENEWALS_PER_TTL, HeldClaim
from kvstore.client.transport import codec
from kvstore.client.transport.codec import Garbled
from kvstore.client.transport.exchange import Event, Reply, Sleep
from kvstore.client.transport.plan import ApiCall, ClientCore, Kind, Plan, execute
from kvstore.client.transport.session import Ticket
from kvstore.errors import InvalidArgument, ItemLost, NotApplied
from kvstore.reserved import queue_tag

if TYPE_CHECKING:
    from kvstore.client.arguments import Duration

T = TypeVar("T")

DELAY_S_MAX = 43_200
"""The longest delay of a release that nodes accept. The client checks it early, because the release at the
end of a failed `with` block could not report a refusal."""
DELIVERIES_MAX = 1_000_000
TTL_S_MAX = 43_200
ERROR_BYTES_MAX = 1000
"""The error of a release is cut to this length."""
POLL_S = 10.0
"""How long one request waits for an item."""


@dataclass(frozen=True, slots=True)
class QueueInfo:
    """How many items a queue has in each state."""

    name: str
    waiting: int
    """The items that a take can get now."""
    held: int
    """The items that workers hold, or whose delay has not passed."""
    dead: int = field(default=0, compare=False, repr=False)
    """The number of dead letters. Like `oldest_s`, this is left out of `==` and `repr`."""
    oldest_s: float | None = field(default=None, compare=False, repr=False)
    """For how many seconds the oldest waiting item has been ready. None below feature level 4."""


@dataclass(frozen=True, slots=True)
class QueueItem:
    """An item that the caller does not hold: the result of `peek`, or a dead letter."""

    id: int
    """The item's id, which `put` returned."""
    value: bytes
    """The item's bytes."""
    deliveries: int
    """How often the item has been taken."""
    error: str = ""
    """The last error of a dead letter. Empty if its workers died, or named none."""

    @property
    def text(self) -> str:
        """The value as UTF-8. Raises UnicodeDecodeError for other bytes."""
        return self.value.decode()


class Taken(NamedTuple):
    id: int
    value: bytes
    deliveries: int
    token: str


class Retries(NamedTuple):
    """When and how often a failed item comes back."""

    first_s: float
    factor: float
    longest_s: float
    deliveries_max: int | None

    @classmethod
    def of(cls, first: Duration, factor: float, longest: Duration, deliveries_max: int | None) -> Retries:
        """Validate the arguments of `kv.queue`."""
        first_s = arguments.seconds(first, "retry_after", may_be_zero=True)
        longest_s = arguments.seconds(longest, "max_retry_after")
        if longest_s > DELAY_S_MAX:
            raise InvalidArgument(f"max_retry_after must be at most {DELAY_S_MAX} s, got {longest!r}")
        if first_s > longest_s:
            raise InvalidArgument(
                f"retry_after must be at most {longest_s:g} s (max_retry_after), got {first!r}"
            )
        if type(factor) not in (int, float) or not factor >= 1:
            raise InvalidArgument(f"backoff must be a factor of at least 1, like 2, got {factor!r}")
        if factor > 1 and not first_s:
            raise InvalidArgument("backoff multiplies retry_after, which must then be above 0")
        if deliveries_max is not None:
            deliveries_max = arguments.integer(deliveries_max, "max_deliveries", 1, DELIVERIES_MAX)
        return cls(first_s, float(factor), longest_s, deliveries_max)

    def delay_s(self, deliveries: int) -> float:
        try:
            return min(self.longest_s, self.first_s * self.factor ** (deliveries - 1))
        except OverflowError:
            return self.longest_s


class QueueCalls:
    """Builds the requests for one queue."""

    def __init__(self, name: str | bytes) -> None:
        encoded = arguments.octets(name, "the name of a queue")
        if not encoded:
            raise InvalidArgument("the name of a queue must have at least one byte")
        self.name = encoded
        self._path = f"/v1/queues/{codec.path_segment(encoded)}"
        self._key = queue_tag(encoded)

    def put(self, value: str | bytes, delay_s: float = 0.0) -> ApiCall[int]:
        target = codec.query(f"{self._path}/items", delay=_duration(delay_s))
        return ApiCall(Kind.WRITE, "POST", target, _field("id"), codec.value_bytes(value), key=self._key)

    def take(self, ttl_s: float, wait_s: float, deliveries_max: int | None = None) -> ApiCall[Taken | None]:
        def waiting(left_s: float) -> tuple[str, bytes]:
            ttl, wait = codec.milliseconds(ttl_s), _duration(left_s)
            return codec.query(f"{self._path}/take", ttl=ttl, wait=wait, max_deliveries=deliveries_max), b""

        call = ApiCall(Kind.WRITE, "POST", waiting(wait_s)[0], _taken, b"", (ACCEPT_MSGPACK,), self._key)
        return call._replace(wait_s=wait_s, waiting=waiting)

    def withdraw(self, ticket: Ticket) -> ApiCall[None]:
        """Build the request that gives back any item that the take with the identity `ticket` has got."""
        target = f"{self._path}/take?withdraw=1"
        return ApiCall(Kind.REPEATABLE, "POST", target, lambda _: None, b"", ticket.headers, self._key)

    def keep(self, token: str) -> ApiCall[float]:
        """Renew a hold. The result is its TTL in seconds."""
        target, ttl_ms = self._of(token, "keepalive"), _field("ttl_ms")
        return ApiCall(Kind.REPEATABLE, "PUT", target, lambda reply: ttl_ms(reply) / 1000, key=self._key)

    def ack(self, token: str) -> ApiCall[None]:
        return ApiCall(Kind.WRITE, "POST", self._of(token, "ack"), lambda _: None, key=self._key)

    def release(self, token: str, delay_s: float, error: str = "") -> ApiCall[Any]:
        """Build the request that gives an item back. Nodes below feature level 4 refuse an `error`."""
        cut = error.encode(errors="backslashreplace")[:ERROR_BYTES_MAX].decode(errors="ignore")
        target = codec.query(self._of(token, "release"), delay=_duration(delay_s), error=cut.encode() or None)
        return ApiCall(Kind.WRITE, "POST", target, lambda _: None, key=self._key)

    def info(self) -> ApiCall[QueueInfo]:
        return ApiCall(
            Kind.READ, "GET", self._path, lambda reply: _info(codec.document(reply)), key=self._key
        )

    def delete(self) -> ApiCall[int]:
        return ApiCall(Kind.WRITE, "DELETE", self._path, _field("deleted"), key=self._key, is_long=True)

    def peek(self) -> ApiCall[QueueItem | None]:
        def decode(reply: Reply) -> QueueItem | None:
            return None if reply.status == 204 else _item(codec.document(reply))

        return ApiCall(Kind.READ, "GET", f"{self._path}/peek", decode, b"", (ACCEPT_MSGPACK,), self._key)

    def dead_page(self, cursor: str | None) -> ApiCall[tuple[list[QueueItem], str | None]]:
        """The result is a page of dead letters, and the cursor of the next."""
        target = codec.query(f"{self._path}/dead", cursor=cursor)
        return ApiCall(Kind.READ, "GET", target, _page("items", _item), b"", (ACCEPT_MSGPACK,), self._key)

    def retry_dead(self, item_id: int | None) -> ApiCall[int]:
        return self._clear_dead("POST", "retry", "retried", item_id)

    def delete_dead(self, item_id: int | None) -> ApiCall[int]:
        return self._clear_dead("DELETE", "dead", "deleted", item_id)

    def _clear_dead(self, method: str, action: str, counted: str, item_id: int | None) -> ApiCall[int]:
        only = None if item_id is None else arguments.integer(item_id, "id")
        target = codec.query(f"{self._path}/{action}", id=only)
        return ApiCall(Kind.WRITE, method, target, _field(counted), key=self._key, is_long=only is None)

    def _of(self, token: str, action: str) -> str:
        return f"{self._path}/{codec.path_segment(arguments.octets(token, 'a token') or b'-')}/{action}"


def _duration(seconds: float) -> str | None:
    return codec.milliseconds(seconds) if seconds > 0 else None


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
    waiting, held = codec.integer(fields, "waiting"), codec.integer(fields, "held")
    dead = codec.integer(fields, "dead") if "dead" in fields else 0
    oldest_s = None if fields.get("oldest_ms") is None else codec.integer(fields, "oldest_ms") / 1000
    return QueueInfo(name, waiting, held, dead, oldest_s)


def _item(fields: Any) -> QueueItem:
    if not isinstance(fields, dict):
        raise Garbled("expected an item")
    value, deliveries = codec.octets(fields, "value"), codec.integer(fields, "deliveries")
    return QueueItem(codec.integer(fields, "id"), value, deliveries, str(fields.get("error", "")))


def _page(name: str, decode: Callable[[Any], T]) -> Callable[[Reply], tuple[list[T], str | None]]:
    def page(reply: Reply) -> tuple[list[T], str | None]:
        fields = codec.document(reply)
        rows, cursor = fields.get(name), fields.get("next")
        if not isinstance(rows, list):
            raise Garbled(f"expected {name}")
        return list(map(decode, rows)), cursor if isinstance(cursor, str) else None

    return page


def dead_letters(
    core: ClientCore, calls: QueueCalls, limit: int | None, page_timeout_s: float, start: Event
) -> Plan[list[QueueItem]]:
    found: list[QueueItem] = []
    event, cursor = start, None
    while True:
        items, cursor = yield from execute(core, calls.dead_page(cursor), page_timeout_s, event)
        found += items
        if cursor is None or (limit is not None and len(found) >= limit):
            return found[:limit]
        event = yield Sleep(0.0)  # to learn the current time


def all_queues(
    core: ClientCore, namespace: bytes, prefix: bytes, page_timeout_s: float, start: Event
) -> Plan[list[QueueInfo]]:
    """List the queues below `namespace + prefix`, by their names within the namespace."""
    page = _page("queues", lambda each: _info(each, namespace.decode()))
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
    """Takes one item. A `take` that fails or is cancelled may still have got an item, so run `give_up` then
    to return it."""

    def __init__(
        self,
        core: ClientCore,
        calls: QueueCalls,
        ttl_s: float,
        clock: Callable[[], float],
        deliveries_max: int | None = None,
    ) -> None:
        self._deliveries_max = deliveries_max
        self._core, self._calls, self._ttl_s, self._clock = core, calls, ttl_s, clock
        self._token: str | None = None
        self._ticket: Ticket | None = None
        """The identity of a take whose outcome is unknown. It is kept open, so that the store keeps the
        take's result for `give_up`."""

    def take(self, wait_s: float, timeout_s: float, start: Event) -> Plan[tuple[Taken, HeldClaim] | None]:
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
                    claim = HeldClaim(self._calls.keep(taken.token), ttl_s, sent_at, clock, has_token=False)
                    if clock() - sent_at > ttl_s / (2 * RENEWALS_PER_TTL):
                        # We do not know when during the wait the TTL began. A renewal gives a known start.
                        yield from claim.renew(self._core, timeout_s, (yield Sleep(0.0)))
                    return taken, claim
                if clock() >= until or not poll_s:
                    return None
            except ItemLost:
                # The hold expired before this worker could renew it, so try for another item.
                self._token = None
            event = yield Sleep(0.0)

    def _ask(self, poll_s: float, timeout_s: float, event: Event) -> Plan[Taken | None]:
        call = self._calls.take(self._ttl_s, poll_s, self._deliveries_max)._replace(
            on_identity=self._set_ticket
        )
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
