"""Leases, locks and offices: requests for them, and the plan that keeps them.

All three are claims that end unless they are renewed. The store judges by its own clock; a client judges
for itself, on the safe side: a claim surely holds for its TTL from the moment at which the last successful
renewal (or the claim itself) was *sent*, and no longer. A program that was stopped meanwhile finds the time
gone when it goes on. Against work that is under way at that moment only the fence helps: the resource that
is protected must refuse a fence lower than one it has seen.

Pure: times and clocks are arguments.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import quote

from kvstore.client import arguments, codec
from kvstore.client.api_calls import JSON_BODY
from kvstore.client.codec import Garbled
from kvstore.client.exchange import Event, Reply, Sleep
from kvstore.client.plan import ApiCall, ClientCore, Kind, Plan, execute
from kvstore.client.results import Leader, LeaseInfo
from kvstore.client.session import Ticket
from kvstore.errors import InvalidArgument, KvError, LeaseNotFound, Locked, LockLost, NotApplied, NotFound
from kvstore.reserved import ELECTIONS, LOCKS

if TYPE_CHECKING:
    from kvstore.client.arguments import Duration

RENEWALS_PER_TTL = 3
"""A claim is renewed when a third of its time has passed: two renewals may fail."""
RENEWAL_S_MIN = 0.02
WAIT_S_MAX = 300.0
"""How long one request waits in a queue. Who waits for longer asks again, at the queue's end."""
WAIT_SLACK_S = 0.5
AGAIN_S = 0.2
RELEASE_S_MAX = 2.0
"""How long giving back may take. What cannot be given back runs out by itself."""


def _segment(name: str | bytes, what: str) -> str:
    encoded = arguments.octets(name, what)
    if not encoded:
        raise InvalidArgument(f"{what} must have at least one byte")
    if not encoded.strip(b"."):
        return "%2E" * len(encoded)
    return quote(encoded, safe="")


def _ttl_of(reply: Reply) -> float:
    """How long the answer says that the claim now lasts."""
    return codec.integer(codec.document(reply), "ttl_ms") / 1000


# Leases.

Release = ApiCall[bool]


class Granted(NamedTuple):
    id: str
    ttl_s: float


def grant(ttl: Duration, lease: str | None) -> ApiCall[Granted]:
    body: dict[str, Any] = {"ttl": codec.milliseconds(arguments.seconds(ttl, "ttl"))}
    if lease is not None:
        body["id"] = arguments.text(lease, "the id of a lease")
    return ApiCall(Kind.WRITE, "POST", "/v1/leases", _granted, json.dumps(body).encode(), (JSON_BODY,))


def _granted(reply: Reply) -> Granted:
    fields = codec.document(reply)
    lease = fields.get("lease")
    if not isinstance(lease, str):
        raise Garbled("a grant without a lease")
    return Granted(lease, codec.integer(fields, "ttl_ms") / 1000)


def keep_lease(lease: str) -> ApiCall[float]:
    """Renew; the result is how long it now lasts. Raises LeaseNotFound."""
    target = f"/v1/leases/{_segment(lease, 'a lease')}/keepalive"
    return ApiCall(Kind.REPEATABLE, "PUT", target, _ttl_of)


def lease_info(lease: str) -> ApiCall[LeaseInfo]:
    target = f"/v1/leases/{_segment(lease, 'a lease')}"
    return ApiCall(Kind.READ, "GET", target, lambda reply: _lease_info(codec.document(reply)))


def _lease_info(fields: Any) -> LeaseInfo:
    if not isinstance(fields, dict) or not isinstance(fields.get("lease"), str):
        raise Garbled("expected a lease")
    ttl_s = codec.integer(fields, "ttl_ms") / 1000
    remaining_ms = fields.get("remaining_ms")
    return LeaseInfo(
        fields["lease"],
        ttl_s,
        remaining_ms / 1000 if isinstance(remaining_ms, int) else ttl_s,
        tuple(_key(each) for each in fields.get("keys") or ()),
    )


def _key(found: Any) -> bytes:
    """A key in a list: text, or an object with `key` or `key_b64`."""
    return codec.octets(found if isinstance(found, dict) else {"key": found}, "key")


class LeasePage(NamedTuple):
    leases: list[LeaseInfo]
    next: str | None


def all_leases(core: ClientCore, page_timeout_s: float, start: Event) -> Plan[list[LeaseInfo]]:
    found: list[LeaseInfo] = []
    event, cursor = start, None
    while True:
        page = yield from execute(core, list_leases(cursor), page_timeout_s, event)
        found += page.leases
        cursor = page.next
        if cursor is None:
            return found
        event = yield Sleep(0.0)  # to learn the current time


def list_leases(cursor: str | None) -> ApiCall[LeasePage]:
    return ApiCall(Kind.READ, "GET", codec.query("/v1/leases", cursor=cursor), _leases)


def _leases(reply: Reply) -> LeasePage:
    fields = codec.document(reply)
    found, cursor = fields.get("leases"), fields.get("next")
    if not isinstance(found, list):
        raise Garbled("expected leases")
    return LeasePage([_lease_info(each) for each in found], cursor if isinstance(cursor, str) else None)


def revoke(lease: str) -> ApiCall[bool]:
    """End a lease and delete its keys. The result is False if there was none.

    It has an identity, or an attempt that is late could end the next lease of the same id."""
    return ApiCall(
        Kind.WRITE,
        "DELETE",
        f"/v1/leases/{_segment(lease, 'a lease')}",
        lambda reply: reply.status != 404,
        absent=("lease-not-found",),
    )


# Locks and elections: one queue, two names.


class Claimed(NamedTuple):
    token: str
    fence: int


class ClaimQueue(NamedTuple):
    """A lock or an office, by name."""

    path: str
    key: bytes
    """Shows the holder, and decides where the queue lies."""
    value: bytes | None
    """What the office is held with; None for a lock."""
    what: str

    @classmethod
    def lock(cls, name: str | bytes) -> ClaimQueue:
        path = f"/v1/locks/{_segment(name, 'the name of a lock')}"
        return cls(path, LOCKS + codec.value_bytes(name), None, "lock")

    @classmethod
    def election(cls, name: str | bytes, value: str | bytes = b"") -> ClaimQueue:
        path = f"/v1/elections/{_segment(name, 'the name of an election')}"
        return cls(path, ELECTIONS + codec.value_bytes(name), codec.value_bytes(value), "office")

    def claim(
        self, ttl: float, wait_s: float, on_identity: Callable[[Ticket], None] | None = None
    ) -> ApiCall[Claimed]:
        """Queue up for at most `wait_s`. Raises Locked."""
        fields: dict[str, Any] = {"ttl": codec.milliseconds(ttl)}
        if self.value is not None:
            fields |= _json_bytes("value", self.value)

        def waiting(left_s: float) -> tuple[str, bytes]:
            wait = codec.milliseconds(left_s) if left_s > 0 else "0ms"
            return self.path, json.dumps(fields | {"wait": wait}).encode()

        return ApiCall(
            Kind.WRITE,
            "POST",
            self.path,
            _claimed,
            waiting(wait_s)[1],
            (JSON_BODY,),
            key=self.key,
            wait_s=wait_s,
            waiting=waiting,
            on_identity=on_identity,
        )

    def ask_again(self, ttl: float, ticket: Ticket) -> ApiCall[Claimed]:
        """What became of a claim that went under this ticket, without waiting any longer. Raises Locked or
        LockLost if it holds nothing."""
        call = self.claim(ttl, 0.0)
        identity = (("KV-Session", ticket.session), ("KV-Sequence", str(ticket.sequence)))
        return ApiCall(
            Kind.REPEATABLE,
            call.method,
            call.target,
            _claimed,
            call.body,
            (*call.headers, *identity),
            key=self.key,
        )

    def keep(self, token: str) -> ApiCall[float]:
        """Renew; the result is how long it now lasts. Raises LockLost."""
        target = f"{self.path}/{_segment(token, 'a token')}/keepalive"
        return ApiCall(Kind.REPEATABLE, "PUT", target, _ttl_of, key=self.key)

    def release(self, token: str) -> ApiCall[bool]:
        """Give it back. The result is False if it was not held any more."""
        return ApiCall(
            Kind.REPEATABLE,
            "DELETE",
            f"{self.path}/{_segment(token, 'a token')}",
            lambda reply: reply.status != 404,
            key=self.key,
            absent=("lock-lost",),
        )

    def leader(self) -> ApiCall[Leader | None]:
        return ApiCall(Kind.READ, "GET", self.path, _leader, key=self.key, absent=("key-not-found",))


def _json_bytes(name: str, value: bytes) -> dict[str, str]:
    try:
        return {name: value.decode()}
    except UnicodeDecodeError:
        from base64 import b64encode

        return {f"{name}_b64": b64encode(value).decode()}


def _claimed(reply: Reply) -> Claimed:
    fields = codec.document(reply)
    if not isinstance(fields.get("token"), str):
        raise Garbled("a claim without a token")
    return Claimed(fields["token"], codec.integer(fields, "fence"))


def _leader(reply: Reply) -> Leader | None:
    if reply.status == 404:
        return None
    fields = codec.document(reply)
    if fields.get("fence") is None:
        return None
    return Leader(codec.octets(fields, "value"), codec.integer(fields, "fence"))


# Keeping.


class ClaimOptions(NamedTuple):
    ttl_s: float
    wait_s: float
    """How long to queue; infinite: until it is granted."""
    timeout_s: float
    """How long the cluster may take beyond that."""

    @classmethod
    def of(
        cls, ttl: Duration, wait: Duration | None, timeout_s: float, *, default_wait_s: float
    ) -> ClaimOptions:
        """From what a caller gives; `default_wait_s` is how long to queue where nothing is said."""
        wait_s = default_wait_s
        if wait is not None:
            wait_s = arguments.seconds(wait, "wait", may_be_zero=True, may_be_endless=True)
        return cls(arguments.seconds(ttl, "ttl"), wait_s, timeout_s)


class Acquisition:
    """The way to a claim, and back if nobody comes to hold it: whatever ends `acquire` without a result (a
    failure, or that its caller was cancelled), `give_up` gives back what may have been granted meanwhile."""

    def __init__(
        self, core: ClientCore, queue: ClaimQueue, options: ClaimOptions, clock: Callable[[], float]
    ) -> None:
        self._core = core
        self._queue = queue
        self._options = options
        self._clock = clock
        self._ticket: Ticket | None = None
        """Of a claim that was sent and whose answer is not known."""
        self._token: str | None = None
        """Of a claim that was granted, and that nobody holds yet."""

    @property
    def is_open(self) -> bool:
        """Something may be granted, to nobody."""
        return self._token is not None or self._ticket is not None

    def hand_over(self) -> None:
        """Somebody holds what was granted, and will give it back."""
        self._token = None

    def acquire(self, start: Event) -> Plan[tuple[Claimed, Claim]]:
        """Queue up until the claim is granted. Raises Locked when `wait_s` has passed."""
        options, clock = self._options, self._clock
        event, began_at = start, clock()
        while True:
            sent_at = clock()
            left_s = max(0.0, options.wait_s - (sent_at - began_at))
            wait_s = min(left_s, WAIT_S_MAX)
            try:
                claimed = yield from self._ask(wait_s, event)
                claim = Claim(self._queue.keep(claimed.token), options.ttl_s, sent_at, clock)
                if clock() - sent_at > options.ttl_s / (2 * RENEWALS_PER_TTL):
                    # Granted some time after it was sent. From when it holds is known by a renewal only.
                    event = yield Sleep(0.0)
                    yield from claim.renew(self._core, min(options.timeout_s, options.ttl_s), event)
                return claimed, claim
            except (Locked, LockLost):
                self._token = None
                if clock() - began_at >= options.wait_s - WAIT_SLACK_S:
                    raise
            event = yield Sleep(AGAIN_S * (0.5 + event.rng))

    def _ask(self, wait_s: float, event: Event) -> Plan[Claimed]:
        call = self._queue.claim(self._options.ttl_s, wait_s, self._on_identity)
        try:
            claimed = yield from execute(self._core, call, wait_s + self._options.timeout_s, event)
        except NotApplied:
            self._ticket = None
            raise
        self._ticket, self._token = None, claimed.token
        return claimed

    def _on_identity(self, ticket: Ticket) -> None:
        self._ticket = ticket

    def give_up(self, start: Event) -> Plan[None]:
        """Raises what comes in its way; what cannot be given back runs out by itself."""
        event, token, ticket = start, self._token, self._ticket
        if token is None and ticket is not None:
            call = self._queue.ask_again(self._options.ttl_s, ticket)
            token = (yield from execute(self._core, call, RELEASE_S_MAX, event)).token
            event = yield Sleep(0.0)
        if token is not None:
            yield from execute(self._core, self._queue.release(token), RELEASE_S_MAX, event)


class Claim:
    """One claim that is held, and until when. `clock` is the caller's, in seconds; it must go on while the
    machine sleeps."""

    __slots__ = ("_clock", "_has_token", "_is_over", "_renewal", "_sent_at", "_until", "ttl_s", "why_lost")

    def __init__(
        self,
        renewal: ApiCall[float],
        ttl_s: float,
        sent_at: float,
        clock: Callable[[], float],
        *,
        has_token: bool = True,
    ) -> None:
        self._renewal = renewal
        self._clock = clock
        self._sent_at = sent_at
        self._until = sent_at + ttl_s
        self._has_token = has_token
        """A lock's release names its holder; that of a lease has only the id."""
        self._is_over = False
        self.ttl_s = ttl_s
        self.why_lost: KvError | None = None

    @property
    def remaining_s(self) -> float:
        """For so long it surely still holds."""
        return 0.0 if self._is_over else max(0.0, self._until - self._clock())

    @property
    def is_over(self) -> bool:
        """Nothing renews it any more."""
        return self._is_over

    @property
    def is_lost(self) -> bool:
        """It has ended, or cannot be known to last, and nobody gave it back."""
        return self.why_lost is not None or (not self._is_over and self.remaining_s <= 0)

    def release(self, core: ClientCore, call: Release, timeout_s: float, start: Event) -> Plan[None]:
        """What cannot be given back runs out by itself. A lease whose time is over is left alone: by now
        its id may be that of somebody else's."""
        if self._has_token or self._clock() < self._until:
            yield from execute(core, call, min(RELEASE_S_MAX, timeout_s), start)

    def gone(self, why: KvError | None = None) -> None:
        """The store has none any more."""
        self._until = -math.inf
        self.end(why)

    def end(self, why: KvError | None = None) -> None:
        """It was given back, or it is lost: nothing renews it any more."""
        self._is_over = True
        self.why_lost = why

    def renewed(self, sent_at: float, ttl_s: float) -> None:
        self._sent_at = sent_at
        self._until = max(self._until, sent_at + ttl_s)

    def renew(self, core: ClientCore, timeout_s: float, start: Event) -> Plan[float]:
        """Renew once; the result is how long it surely lasts. Raises when it is lost, or cannot tell."""
        sent_at = self._clock()
        try:
            ttl_s = yield from execute(core, self._renewal, timeout_s, start)
        except NotFound as error:
            self.gone(error)
            raise
        if not self._is_over:
            self.renewed(sent_at, ttl_s)
        return self.remaining_s

    def inherit(self) -> None:
        """A process that was forked has only a copy of what its parent holds."""
        self.end(LockLost("the process that this one was forked from holds it"))

    def keep(self, core: ClientCore) -> Plan[None]:
        """Renew again and again. Ends when the claim has ended: `why_lost` says why, None if it was given
        back."""
        while not self._is_over:
            due_s = self._sent_at + self.ttl_s / RENEWALS_PER_TTL - self._clock()
            event = yield Sleep(max(RENEWAL_S_MIN, min(due_s, self.remaining_s)))
            while not self._is_over:
                left_s = self.remaining_s
                if left_s <= 0:
                    self.end(LockLost("it could not be renewed in time"))
                    return
                try:
                    # Not all that is left: a claim counts from when its renewal began to be sent.
                    limit_s = min(left_s, max(RENEWAL_S_MIN, self.ttl_s / RENEWALS_PER_TTL))
                    yield from self.renew(core, limit_s, event)
                    break
                except NotFound:
                    return
                except KvError:
                    # Whatever it is: as long as there is time left, the next renewal may succeed.
                    event = yield Sleep(max(RENEWAL_S_MIN, min(self.ttl_s / 20, self.remaining_s)))


def lease_claim(granted: Granted, sent_at: float, clock: Callable[[], float]) -> Claim:
    return Claim(keep_lease(granted.id), granted.ttl_s, sent_at, clock, has_token=False)


def lost(claim: Claim, name: str | bytes, what: str) -> KvError:
    """The error that tells that a claim was lost."""
    reason = claim.why_lost.detail if claim.why_lost is not None else "its time ran out"
    kind = LeaseNotFound if what == "lease" else LockLost
    return kind(f"{what} {name!r} was lost: {reason}")
