"""The requests and plans of leases, locks and elections. This module does no I/O: callers pass in the clock.

A plan is a generator that yields I/O requests (effects) for a driver to perform; see
`client/transport/plan.py`. A fence is a number that increases with each new holder of a lock.

Leases, locks and leaderships are *claims*: they expire unless they are renewed. The store decides that by its
own clock, so the client is conservative. It counts the TTL from the moment at which it *sent* the claim or
its last successful renewal. A process that was suspended therefore knows on resuming that its claim may have
expired. Work that is already in progress at that moment is stopped only by the fence: the protected resource
must reject a fence lower than one it has seen.
"""

import json
import math
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

from kvstore.client import arguments
from kvstore.client.api_calls import JSON_BODY
from kvstore.client.results import Leader, LeaseInfo, LockHolder, LockInfo, LockWaiter
from kvstore.client.transport import codec, probes, sites
from kvstore.client.transport.codec import Garbled
from kvstore.client.transport.exchange import CLIENT_CLOSED, Event, Reply, Sleep
from kvstore.client.transport.place import Place
from kvstore.client.transport.plan import ATTEMPT_S_MIN, ApiCall, ClientCore, Kind, Plan, execute
from kvstore.client.transport.routes import Routes
from kvstore.client.transport.session import Ticket
from kvstore.errors import (
    InvalidArgument,
    KvError,
    LeaseNotFound,
    Locked,
    LockLost,
    NotApplied,
    NotFound,
    OutcomeUnknown,
    is_store_at_fault,
    is_unwritable,
)
from kvstore.reserved import ELECTIONS, LEASE_HOMES, LOCKS

if TYPE_CHECKING:
    from kvstore.client.arguments import Duration

RENEWALS_PER_TTL = 3
"""A claim is renewed after a third of its TTL, which leaves time to try again if a renewal fails."""
RENEWAL_S_MIN = 0.02
LOCK_RENEWAL_S_MAX = 10.0
"""A lock is renewed this often however long its TTL, because only then does its holder learn that an
administrator has freed it."""
PATIENT_SHARE = 0.6
"""The part of its timeout that a renewal gives one node, which comes to a fifth of the TTL. After a failed
renewal, time is short, and nodes are tried in quick turns."""
ENDLESS_S = 1e9
"""Stands for an endless wait, because a call computes with its times."""
WAIT_SLACK_S = 0.5
AGAIN_S = 0.2
RELEASE_S_MAX = 2.0
"""The timeout for releasing a claim. After that, `HeldClaim.give_up` goes on in the background."""
LATE_RELEASE_S = 60.0
"""The timeout of its later calls. Each call begins its backoff anew."""
ALL_WAITERS = 1000
"""As many as a lock's queue can have."""
_MOVED = "the client has moved to another cluster"


def _segment(name: str | bytes, what: str) -> str:
    encoded = arguments.octets(name, what)
    if not encoded:
        raise InvalidArgument(f"{what} must have at least one byte")
    return codec.path_segment(encoded)


def _ttl_of(reply: Reply) -> float:
    return codec.integer(codec.document(reply), "ttl_ms") / 1000


# Leases.

type Release = ApiCall[bool]


class Granted(NamedTuple):
    id: str
    ttl_s: float
    generation: str
    """Tells the lease from later ones with its id."""


def grant(ttl: Duration, lease: str | None) -> ApiCall[Granted]:
    body: dict[str, Any] = {"ttl": codec.milliseconds(arguments.seconds(ttl, "ttl"))}
    if lease is not None:
        body["id"] = arguments.encodable_text(lease, "the id of a lease")
    encoded, home_key = json.dumps(body).encode(), None if lease is None else _home_key(lease)
    return ApiCall(Kind.WRITE, "POST", "/v1/leases", _granted, encoded, (JSON_BODY,), home_key=home_key)


def _home_key(lease: str) -> bytes:
    return LEASE_HOMES + arguments.octets(lease, "a lease")


def _granted(reply: Reply) -> Granted:
    fields = codec.document(reply)
    lease, generation = fields.get("lease"), reply.headers.get("kv-generation")
    if not isinstance(lease, str) or generation is None:
        raise Garbled("a grant without a lease or its generation")
    return Granted(lease, codec.integer(fields, "ttl_ms") / 1000, generation)


def keep_lease(lease: str) -> ApiCall[float]:
    """Renew a lease. The result is its TTL in seconds. Raises LeaseNotFound."""
    target = f"/v1/leases/{_segment(lease, 'a lease')}/keepalive"
    return ApiCall(Kind.REPEATABLE, "PUT", target, _ttl_of, home_key=_home_key(lease))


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
        bool(fields.get("more")),
    )


def _key(found: Any) -> bytes:
    """Decode a key of a lease: text, or an object with `key` or `key_b64`."""
    return codec.octets(found if isinstance(found, dict) else {"key": found}, "key")


def all_leases(core: ClientCore, page_timeout_s: float, start: Event) -> Plan[list[LeaseInfo]]:
    found: list[LeaseInfo] = []
    event, cursor = start, None
    while True:
        call = ApiCall(Kind.READ, "GET", codec.query("/v1/leases", cursor=cursor), _lease_page)
        leases, cursor = yield from execute(core, call, page_timeout_s, event)
        found += leases
        if cursor is None:
            return found
        event = yield Sleep(0.0)  # to learn the current time


def _lease_page(reply: Reply) -> tuple[list[LeaseInfo], str | None]:
    fields = codec.document(reply)
    found, cursor = fields.get("leases"), fields.get("next")
    if not isinstance(found, list):
        raise Garbled("expected leases")
    return [_lease_info(each) for each in found], cursor if isinstance(cursor, str) else None


def revoke(lease: str, generation: str | None = None, *, is_holder: bool = False) -> ApiCall[bool]:
    """Revoke a lease and delete its keys. The result is False if the lease did not exist.

    The call has a sequence number, so that a delayed attempt cannot revoke a later lease with the same id."""
    return ApiCall(
        Kind.WRITE,
        "DELETE",
        codec.query(f"/v1/leases/{_segment(lease, 'a lease')}", generation=generation),
        lambda reply: reply.status != 404,
        headers=(("KV-Holder", "1"),) if is_holder else (),
        changed_prefix=b"",
        absent=("lease-not-found",),
        home_key=_home_key(lease),
    )


def waiting_for_keys(call: ApiCall[bool]) -> ApiCall[bool]:
    """Make a revoke end only when the lease's keys are deleted."""
    return call._replace(unfinished="the lease is revoked, but some of its keys are not deleted yet")


# Locks and elections. An election is a lock under another path, and a semaphore one with several permits.


class Claimed(NamedTuple):
    token: str
    fence: int


class ClaimQueue(NamedTuple):
    """Builds the requests for one lock or election."""

    path: str
    key: bytes
    """The key that shows the holder. Its shard keeps the queue."""
    value: bytes | None
    """The holder's name, which other clients can read. If it is None, a lock object sends the host name and
    the process id."""
    what: str
    """The words before the name in the message of LockLost: "lock", "semaphore" or "leadership of"."""
    permits: int = 1

    @classmethod
    def lock(cls, name: str | bytes, value: str | bytes | None = None, permits: int = 1) -> ClaimQueue:
        path = f"/v1/locks/{_segment(name, 'the name of a lock')}"
        permits = arguments.integer(permits, "the number of permits", 1)
        what = "lock" if permits == 1 else "semaphore"
        shown = None if value is None else codec.value_bytes(value)
        return cls(path, LOCKS + codec.value_bytes(name), shown, what, permits)

    @classmethod
    def election(cls, name: str | bytes, value: str | bytes = b"") -> ClaimQueue:
        path = f"/v1/elections/{_segment(name, 'the name of an election')}"
        return cls(path, ELECTIONS + codec.value_bytes(name), codec.value_bytes(value), "leadership of")

    def claim(
        self, ttl: float, wait_s: float, on_identity: Callable[[Ticket], None] | None = None
    ) -> ApiCall[Claimed]:
        """Wait in the queue for at most `wait_s`. Raises Locked."""
        fields: dict[str, Any] = {"ttl": codec.milliseconds(ttl)}
        if self.value is not None:
            fields |= _json_bytes("value", self.value)
        if self.permits > 1:
            fields["permits"] = self.permits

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
            place_probe=probes.of_lock(self.path, self.permits),
            place=Place(ttl) if wait_s else None,
            on_identity=on_identity,
        )

    def ask_again(self, ttl: float, ticket: Ticket) -> ApiCall[Claimed]:
        """Repeat the claim that was sent with `ticket`, without waiting, to learn its outcome. Raises Locked
        or LockLost if the claim does not hold the lock."""
        call = self.claim(ttl, 0.0)
        return call._replace(kind=Kind.REPEATABLE, headers=(*call.headers, *ticket.headers))

    def keep(self, token: str) -> ApiCall[float]:
        """Renew the claim. The result is its TTL in seconds. Raises LockLost."""
        target = f"{self.path}/{_segment(token, 'a token')}/keepalive"
        return ApiCall(Kind.REPEATABLE, "PUT", target, _ttl_of, key=self.key)

    def release(self, token: str) -> ApiCall[bool]:
        """Release the claim. The result is False if it was no longer held."""
        return ApiCall(
            Kind.REPEATABLE,
            "DELETE",
            f"{self.path}/{_segment(token, 'a token')}",
            lambda reply: reply.status != 404,
            key=self.key,
            absent=("lock-lost",),
        )

    def is_taken(self) -> ApiCall[bool]:
        return ApiCall(Kind.READ, "GET", self.path, _is_taken, key=self.key, absent=("key-not-found",))

    def info(self) -> ApiCall[LockInfo | None]:
        return self.members(_lock_info, absent=("key-not-found",))

    def members[T](self, decode: Callable[[Reply], T], absent: tuple[str, ...] = ()) -> ApiCall[T]:
        """Read all holders and waiters."""
        headers = (("KV-Waiters", str(ALL_WAITERS)),)
        return ApiCall(Kind.READ, "GET", self.path, decode, headers=headers, key=self.key, absent=absent)

    def free(self, fence: int) -> ApiCall[None]:
        """Remove the holder that has this fence. Raises Conflict."""
        target = f"{self.path}?fence={arguments.integer(fence, 'fence', 1)}"
        return ApiCall(Kind.WRITE, "DELETE", target, lambda reply: None, key=self.key)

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


def _is_taken(reply: Reply) -> bool:
    fields = {} if reply.status == 404 else codec.document(reply)
    if fields.get("holders"):
        return len(fields["holders"]) >= codec.integer(fields, "permits")
    return fields.get("fence") is not None


def _lock_info(reply: Reply) -> LockInfo | None:
    return None if reply.status == 404 else lock_info_of(codec.document(reply))


def lock_info_of(fields: Any) -> LockInfo:
    def seconds(member: Any, name: str) -> float | None:
        return None if member.get(name) is None else codec.integer(member, name) / 1000

    holders = tuple(
        LockHolder(
            codec.octets(each, "value"),
            codec.integer(each, "fence"),
            seconds(each, "held_ms"),
            codec.integer(each, "ttl_ms") / 1000,
        )
        for each in fields.get("holders", [fields])
    )
    waiters = tuple(
        LockWaiter(codec.octets(each, "value"), seconds(each, "waited_ms")) for each in fields["waiters"]
    )
    return LockInfo(holders, waiters)


def _leader(reply: Reply) -> Leader | None:
    if reply.status == 404:
        return None
    fields = codec.document(reply)
    if fields.get("fence") is None:
        return None
    return Leader(codec.octets(fields, "value"), codec.integer(fields, "fence"))


# Acquiring and renewing.


class ClaimOptions(NamedTuple):
    ttl_s: float
    wait_s: float
    """How long to wait in the queue; may be infinite."""
    timeout_s: float
    """How long the cluster may take in addition to the wait."""

    @classmethod
    def of(
        cls, ttl: Duration, wait: Duration | None, timeout_s: float, *, default_wait_s: float
    ) -> ClaimOptions:
        """Validate a caller's arguments. `default_wait_s` applies if `wait` is None."""
        wait_s = default_wait_s
        if wait is not None:
            wait_s = arguments.seconds(wait, "wait", may_be_zero=True, may_be_endless=True)
        return cls(arguments.seconds(ttl, "ttl"), wait_s, timeout_s)


class Acquisition:
    """Acquires a lock. If `acquire` fails or is cancelled, the store may still have granted the lock, and
    `give_up` releases it."""

    def __init__(
        self, core: ClientCore, queue: ClaimQueue, options: ClaimOptions, clock: Callable[[], float]
    ) -> None:
        self._core = core
        self._queue = queue
        self._options = options
        self._clock = clock
        self._ticket: Ticket | None = None
        """The session and sequence number of a claim request whose outcome is still unknown."""
        self._routes = core.routes
        """Of the cluster to which that request was sent."""
        self._place: Place | None = None
        self._token: str | None = None
        """The token of a claim that was granted but not yet handed to the caller."""

    @property
    def is_open(self) -> bool:
        """Whether the store may have granted a claim that the caller does not know of."""
        return self._token is not None or self._ticket is not None

    def hand_over(self) -> None:
        """Record that the caller now owns the claim and will release it."""
        self._token = None

    def acquire(self, start: Event) -> Plan[tuple[Claimed, HeldClaim]]:
        """Wait in the queue until the claim is granted. Raises Locked when `wait_s` has passed."""
        options, clock = self._options, self._clock
        event, began_at, was_withdrawn = start, clock(), False
        while True:
            sent_at = clock()
            left_s = max(0.0, options.wait_s - (sent_at - began_at))
            wait_s = min(left_s, ENDLESS_S)
            try:
                claimed = yield from self._ask(wait_s, event)
                claim = HeldClaim(
                    self._queue.keep(claimed.token), options.ttl_s, sent_at, clock, routes=self._routes
                )
                if clock() - sent_at > options.ttl_s / (2 * RENEWALS_PER_TTL) or self._routes.is_left:
                    # We do not know when during the wait the TTL began. A renewal gives a known start.
                    yield from self._confirm(claim)
                return claimed, claim
            except (Locked, LockLost) as error:
                # A node withdraws a request that an outage has failed, so its retry can find the lock gone.
                was_withdrawn = isinstance(error, LockLost) and self._token is None and not was_withdrawn
                self._token = None
                if clock() - began_at >= options.wait_s - WAIT_SLACK_S and not was_withdrawn:
                    raise
            except OutcomeUnknown:
                if not self._routes.is_left:
                    raise
                self._ticket = None  # No copy of a cluster has its locks, so this claim is void.
            event = yield Sleep(AGAIN_S * (0.5 + event.rng))

    def _confirm(self, claim: HeldClaim) -> Plan[None]:
        """Renew a claim that was just granted. An outage does not end it, so this may take the whole timeout.
        But no call takes longer than the TTL, which counts from the call's start."""
        left_s = self._options.timeout_s
        until = self._clock() + left_s
        event = yield Sleep(0.0)
        while True:
            try:
                yield from claim.renew(self._core, min(left_s, claim.ttl_s), event)
                return
            except KvError as error:
                left_s = until - self._clock() - AGAIN_S
                is_over = self._routes.is_left or error.fields.get("reason") == CLIENT_CLOSED
                if left_s < AGAIN_S or is_over or not is_store_at_fault(error):
                    raise
            event = yield Sleep(AGAIN_S)

    def _ask(self, wait_s: float, event: Event) -> Plan[Claimed]:
        call = self._queue.claim(self._options.ttl_s, wait_s, self._on_identity)
        self._place = place = call.place
        try:
            claimed = yield from execute(self._core, call, wait_s + self._options.timeout_s, event)
        except NotApplied as error:
            if isinstance(error, Locked | LockLost) or not (place and place.token):
                self._ticket = None
            raise
        self._ticket, self._token = None, claimed.token
        return claimed

    def _on_identity(self, ticket: Ticket) -> None:
        self._ticket, self._routes = ticket, self._core.routes

    def give_up(self, start: Event, is_closing: Callable[[], bool] = lambda: False) -> Plan[None]:
        """Leave the queue, and release the claim if it was granted. If this raises, the claim expires.

        Only a release waits for the end of an outage. Asking again that late could acquire the lock."""
        event, token, ticket = start, self._token, self._ticket
        if token is None and ticket is not None:
            call = self._queue.ask_again(self._options.ttl_s, ticket)._replace(place=self._place)
            try:
                token = (yield from execute(self._core, call, RELEASE_S_MAX, event)).token
            except KvError as error:
                if is_closing() or not (self._place and self._place.token and is_store_at_fault(error)):
                    raise
                token = self._place.token
            event = yield Sleep(0.0)
        if token is not None:
            yield from _through_outage(self._core, self._queue.release(token), event, is_closing)


class HeldClaim:
    """A claim that is held, and its expiry time. `clock` returns seconds, and must run while the machine is
    suspended."""

    __slots__ = (
        "_clock",
        "_has_token",
        "_is_over",
        "_renewal",
        "_routes",
        "_sent_at",
        "_until",
        "ending",
        "failure",
        "is_ending",
        "ttl_s",
        "why_lost",
    )

    def __init__(
        self,
        renewal: ApiCall[float],
        ttl_s: float,
        sent_at: float,
        clock: Callable[[], float],
        *,
        has_token: bool = True,
        routes: Routes | None = None,
    ) -> None:
        self._routes = routes
        """Set for a lock, which holds only in the cluster that has granted it."""
        self._renewal = renewal
        self._clock = clock
        self._sent_at = sent_at
        self._until = sent_at + ttl_s
        self._has_token = has_token
        """True for a lock, whose release carries the holder's token and so is safe even after expiry. False
        for a lease, which is revoked by its id alone."""
        self._is_over = False
        self.ttl_s = ttl_s
        self.why_lost: KvError | None = None
        self.failure: KvError | None = None
        """The error of the latest periodic renewal, if that has failed. The refusal of a closed store stays
        until one succeeds, because the last ones before a loss are too short to get an answer."""
        self.ending: Ticket | None = None
        """Identifies the holder's latest transaction that would end this claim by committing, such as one
        that acknowledges a job."""
        self.is_ending = False
        """Whether the holder's request to end this claim may be under way."""

    @property
    def remaining_s(self) -> float:
        """The seconds for which the claim is certain to hold."""
        return 0.0 if self._is_over or self.is_left_behind else max(0.0, self._until - self._clock())

    @property
    def is_left_behind(self) -> bool:
        return self._routes is not None and self._routes.is_left

    @property
    def is_over(self) -> bool:
        """Whether renewals have stopped."""
        return self._is_over

    @property
    def is_gone(self) -> bool:
        """Whether there is nothing left to release."""
        return self._until == -math.inf

    @property
    def is_lost(self) -> bool:
        """Whether the claim has ended or may have expired, without having been released."""
        return self.why_lost is not None or (not self._is_over and self.remaining_s <= 0)

    @property
    def loss(self) -> KvError:
        """Why a lost claim is lost, also if its renewals have not noticed that yet."""
        return self.why_lost or LockLost(_MOVED if self.is_left_behind else "its time ran out")

    @property
    def has_lapsed(self) -> bool:
        """Whether the TTL has passed while renewals failed. After an outage, the store may still have the
        claim."""
        return self.failure is not None and not self.is_gone and self._clock() >= self._until

    def release(
        self, core: ClientCore, call: Release, timeout_s: float, start: Event, late: Release | None = None
    ) -> Plan[None]:
        """Release the claim by `call`.

        A lease that may have expired is an exception, because another client may have reused its id. It is
        revoked only by `late`, which must name the lease's generation, or else not at all."""
        if safe := call if self._has_token or self._clock() < self._until else late:
            was_there = yield from execute(core, safe, min(RELEASE_S_MAX, timeout_s), start)
            # Report a loss only within the TTL. After it, the claim may simply have expired while the release
            # was under way, which does no harm.
            if self._has_token and not was_there and self._clock() < self._until and not self.is_left_behind:
                self.gone(self.why_lost or LockLost("it was freed before its release"))

    def give_up(
        self,
        core: ClientCore,
        call: ApiCall[Any],
        start: Event,
        is_closing: Callable[[], bool] = lambda: False,
    ) -> Plan[None]:
        """Release the claim as soon as the store answers again, because an outage does not use up its TTL.
        `call` must be harmless if the claim has expired."""

        def is_over() -> bool:
            return self.is_gone or self.is_left_behind or is_closing()

        if not is_over():
            with suppress(KvError):
                yield from _through_outage(core, call, start, is_over)

    def gone(self, why: KvError | None = None) -> None:
        """Record that the store no longer has the claim."""
        self._until = -math.inf
        self.end(why)

    def end(self, why: KvError | None = None) -> None:
        """Stop renewing. `why` is None if the claim is released, and the reason if it was lost."""
        self._is_over = True
        self.why_lost = why

    def renewed(self, sent_at: float, ttl_s: float) -> None:
        self._sent_at, self.failure = sent_at, None
        self._until = max(self._until, sent_at + ttl_s)

    def renew(self, core: ClientCore, timeout_s: float, start: Event, attempt_s: float = 0.0) -> Plan[float]:
        """Renew once and return the new `remaining_s`. Raises if the claim is lost or the renewal fails."""
        sent_at = self._clock()
        call = self._renewal._replace(is_renewal=True, attempt_s_min=attempt_s)
        try:
            ttl_s = yield from execute(core, call, timeout_s, start)
        except NotFound as error:
            self.gone(self.why_lost if self._is_over else error)  # the holder's own release is not a loss
            raise
        if not self._is_over:
            self.renewed(sent_at, ttl_s)
        return self.remaining_s

    def inherit(self) -> None:
        """End the claim in a forked child, because it belongs to the parent."""
        self.end(LockLost("the process that this one was forked from holds it"))

    def keep(self, core: ClientCore) -> Plan[None]:
        """Renew periodically until the claim ends. `why_lost` then has the reason, or None if it was
        released."""
        period_s = min(self.ttl_s / RENEWALS_PER_TTL, LOCK_RENEWAL_S_MAX if self._has_token else math.inf)
        while not self._is_over:
            due_s = self._sent_at + period_s - self._clock()
            if (
                self._routes is not None
                and core.sites.is_watchful
                and min(due_s, self.remaining_s) > sites.TICK_S
            ):
                core.sites.tick((yield Sleep(sites.TICK_S)).now)
                continue
            event = yield self._pause(due_s)
            while True:
                left_s = self.remaining_s
                if self.is_over:  # Last, because the holder's thread may end the claim at any moment.
                    return
                if left_s <= 0:
                    self.end(LockLost(_MOVED if self.is_left_behind else "it could not be renewed in time"))
                    return
                try:
                    # Use a short timeout rather than all the remaining time. The new TTL counts from when
                    # this call began, so a long call would gain little.
                    limit_s = min(left_s, max(RENEWAL_S_MIN, self.ttl_s / RENEWALS_PER_TTL))
                    attempt_s = PATIENT_SHARE * limit_s if self.failure is None else 0.0
                    yield from self.renew(core, limit_s, event, attempt_s)
                    break
                except NotFound:
                    while self.is_ending or (self.ending is not None and self.ending.is_open):
                        # Our own request may have ended the claim, so wait for its response before
                        # calling this a loss.
                        yield Sleep(RENEWAL_S_MIN)
                    return
                except KvError as error:
                    if not is_unwritable(self.failure):
                        self.failure = error.with_traceback(None)
                    # After any other error, a later renewal may still succeed in time.
                    event = yield self._pause(period_s * RENEWALS_PER_TTL / 20)

    def _pause(self, seconds: float) -> Sleep:
        """No pause outlasts the claim, or its holder would learn of the loss late."""
        return Sleep(min(max(RENEWAL_S_MIN, seconds), self.remaining_s))


def _through_outage[T](
    core: ClientCore, call: ApiCall[T], event: Event, is_over: Callable[[], bool]
) -> Plan[T]:
    """Repeat a call for as long as the store is down or closed, unless `is_over`."""
    timeout_s = RELEASE_S_MAX
    while True:
        try:
            return (yield from execute(core, call, timeout_s, event))
        except KvError as error:
            if is_over() or not is_store_at_fault(error):
                raise
        call, timeout_s = call._replace(attempt_s_max=ATTEMPT_S_MIN), LATE_RELEASE_S
        event = yield Sleep(AGAIN_S * (0.5 + 3 * event.rng))


def lease_claim(granted: Granted, sent_at: float, clock: Callable[[], float]) -> HeldClaim:
    return HeldClaim(keep_lease(granted.id), granted.ttl_s, sent_at, clock, has_token=False)


def lost(claim: HeldClaim, name: str | bytes, what: str) -> KvError:
    """Return the error that reports a lost claim."""
    kind = LeaseNotFound if what == "lease" else LockLost
    return kind(f"{what} {name!r} was lost: {claim.loss.detail}")
