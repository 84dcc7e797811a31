"""What all handlers share: the router, the view of the cluster, limits, and how answers are made."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any

import msgspec
from multidict import istr

from kvstore import __version__, config, units
from kvstore.access.tokens import claimed_user
from kvstore.errors import KvError, NotReady, OutcomeUnknown, Unauthenticated, WrongRoute
from kvstore.http.messages import JSON, MSGPACK, Request, Response
from kvstore.node.backup.cut import CutPoint, cut
from kvstore.node.leases.keepalive import Leases
from kvstore.node.meta.access import Access, Credentials
from kvstore.node.replication.router import Router
from kvstore.node.telemetry.metrics import NodeMetrics
from kvstore.ports.http.kv import content_type_of
from kvstore.runtime.promises import Promise, spawn
from kvstore.runtime.turns import Turns
from kvstore.service.node_view import NodeView
from kvstore.store import commands
from kvstore.types import ShardId
from kvstore.wire import api

log = logging.getLogger(__name__)

_encode_json = msgspec.json.Encoder().encode
_encode_msgpack = msgspec.msgpack.Encoder().encode

CONSISTENCIES = ("linearizable", "lease", "stale")


AUTHORIZATION = istr("Authorization")
_SCHEMES = b'WWW-Authenticate: Bearer realm="kvstore"\r\nWWW-Authenticate: Basic realm="kvstore"\r\n'


def credentials_of(request: Request) -> Credentials:
    return request.headers.get(AUTHORIZATION), request.client_name, request.address


class ApiSettings(msgspec.Struct, frozen=True):
    limits: config.Limits = config.Limits()
    request_s: float = 5.0
    """Deadline of a request without KV-Timeout."""
    session_window: int = 1024
    session_lifetime_s: float = 600.0
    cluster: str = ""
    version: str = "0"
    is_tls: bool = False
    """Clients may have come by TLS."""


class Context:
    """One per node. `now` is `Runtime.now`: deadlines are absolute in it."""

    def __init__(self, backend: Any, metrics: NodeMetrics) -> None:
        given, runtime = backend.config, backend.runtime
        self.backend = backend
        self.router: Router = backend.router
        self.shard_of: Callable[[bytes], ShardId] = self.router.shard_of
        self.leases: Leases = backend.leases
        self.view: NodeView = backend.view
        self.now: Callable[[], float] = runtime.now
        self.call_soon = runtime.call_soon
        self.turns: Turns = backend.turns
        self.limits: config.Limits = backend.limits
        self.settings = ApiSettings(
            self.limits,
            given.timeouts.request_s,
            given.sessions.window,
            given.sessions.lifetime_s,
            given.cluster,
            __version__,
            given.tls.client is not None,
        )
        self.key_bytes_max = self.limits.key_bytes_max
        self.deadline_s = self.settings.request_s
        self.metrics = metrics
        self.cut: Callable[[float], Awaitable[dict[ShardId, CutPoint]]] = partial(cut, self.router, runtime)
        self.access: Access = backend.access
        self.fresh_bytes: Callable[[int], bytes] = backend.fresh_bytes

    @property
    def answers_bytes(self) -> int:
        return int(self.backend.answers.held_bytes)

    @answers_bytes.setter
    def answers_bytes(self, count: int) -> None:
        self.backend.answers.held_bytes = count

    # --- of a request -----------------------------------------------------------------------------

    def deadline(self, request: Request) -> float:
        return request.started_s + api.timeout_s(request.headers, self.deadline_s)

    @staticmethod
    def identity_given(request: Request) -> api.WriteIdentity | None:
        """Sessions and keys are those of the user that the request names, whether names are needed or not: a
        write that is repeated while that changes is still the same."""
        headers = request.headers
        found = api.identity_of(headers, request.method, request.target, request.body)
        if found is None:
            return None
        user = request.caller.name or claimed_user(headers.get(AUTHORIZATION), request.client_name)
        if not user:
            return found
        session = b"u" + api.digest(16, user.encode("utf-8", "surrogateescape"), found.session)
        return msgspec.structs.replace(found, session=session)

    def judge_again(self, request: Request) -> None:
        """After a long wait: what the caller may do can have changed.

        Raises: NotReady, if the cluster was upgraded meanwhile and this node has not read its users yet."""
        if not self.access.is_known:
            raise NotReady("this node has not read the cluster's users yet: ask again", retry_after=1)
        request.caller = self.access.authenticate_locally(credentials_of(request))

    def identity(self, request: Request) -> commands.RequestIdentity | None:
        """The write identity that the request carries, charged to its caller's share."""
        found = self.identity_given(request)
        if found is None:
            return None
        return commands.RequestIdentity(
            found.session,
            found.sequence,
            0,
            found.acked_below,
            found.since_ms,
            found.body_hash,
            request.address.encode()[: commands.PRINCIPAL_BYTES_MAX],
        )

    def is_elsewhere(self, request: Request, shard: ShardId, redirect: bool) -> bool:
        """Whether the request must go to the shard's leader by itself; if so it has been answered or
        an error raised: 307 if it asked for a redirect, 421 if it routes itself by an old epoch.

        Raises: WrongRoute.
        """
        epoch = api.epoch_of(request.headers)
        if epoch is None and not redirect:
            return False
        view = self.view
        leader = view.leader_of(shard)
        if leader is None or leader == view.me:
            return False
        address = view.client_address(leader)
        if redirect and address is not None:
            # Without a scheme it is that of the request.
            scheme = b"" if self.settings.is_tls else b"http:"
            head = b"Location: %b//%b%b\r\n" % (scheme, address.encode(), _path_of(request.target))
            self.respond(request, Response(307, head + self.head(request)))
            return True
        current = view.epoch()
        if epoch is not None and epoch != current:
            raise WrongRoute(
                f"shard {shard} is led by {leader}, and the routes are at epoch {current}",
                shard=shard,
                leader=leader,
                address=address,
                epoch=current,
            )
        return False

    # --- of an answer -----------------------------------------------------------------------------

    @staticmethod
    def head(request: Request, clock_ms: int | None = None) -> bytes:
        """The header lines every answer carries; KV-Shard where one shard answered."""
        if request.shard is None:
            return b"KV-Request-Id: %b\r\n" % request.id
        if clock_ms is None:
            return b"KV-Shard: %d\r\nKV-Request-Id: %b\r\n" % (request.shard, request.id)
        return b"KV-Shard: %d\r\nKV-Request-Id: %b\r\nKV-Clock: %d\r\n" % (
            request.shard,
            request.id,
            clock_ms,
        )

    def respond(self, request: Request, response: Response) -> None:
        request.respond(response)
        self.metrics.observe_request(
            request.route, request.method, response.status, self.now() - request.started_s
        )

    def respond_content(self, request: Request, status: int, content: Any, head: bytes = b"") -> None:
        """Answer with a container, in the format that the caller accepts."""
        if api.wants_msgpack(request.headers):
            response = Response(status, MSGPACK + head, _encode_msgpack(content))
        else:
            response = Response(status, JSON + head, _encode_json(content))
        self.respond(request, response)

    def answer_by(self, request: Request, work: Coroutine[Any, Any, None]) -> None:
        """Let `work` answer the request. If it fails before it has, the error is the answer."""

        def ended(outcome: Promise[None]) -> None:
            if outcome.error is None:
                return
            if request.is_answered:
                log.error("stream of request %s broke off", request.id.decode(), exc_info=outcome.error)
            else:
                self.fail(request, outcome.error)

        spawn(work).on_done(ended)

    def fail(self, request: Request, error: BaseException, more_head: bytes = b"") -> None:
        """Answer with what went wrong. An error that is not a `KvError` is our own fault."""
        if not isinstance(error, KvError):
            log.error("request %s failed", request.id.decode(), exc_info=error)
            # It may have failed behind the proposal, so nothing may be promised about a write.
            kind = KvError if request.method in ("GET", "HEAD") else OutcomeUnknown
            error = kind("the node failed to handle this request; its log says more")
        error.request_id = request.id.decode()
        if isinstance(error, Unauthenticated):
            more_head += _SCHEMES
        status, head, body = api.problem(error)
        self.respond(request, Response(status, head + self.head(request) + more_head, body))


def _path_of(target: str) -> bytes:
    """The target to repeat at another node, whose host the caller's own must not override."""
    path, query = api.split_target(target)
    return (path + ("?" + query if query else "")).encode("utf-8", "surrogateescape")


def value_of(context: Context, request: Request) -> tuple[bytes, str | None]:
    content_type = content_type_of(request.headers)
    context.backend.guard.check_bytes("the value", "value_bytes_max", len(request.body))
    if content_type is not None:
        api.check_content_type(content_type, context.limits.content_type_bytes_max, "Content-Type")
    return request.body, content_type


def ttl_ms_of(context: Context, text: str, where: str) -> int:
    return units.duration_ms(text, where, context.limits.ttl_ms_min, context.limits.ttl_ms_max)


def check_batch_bytes(context: Context, request: Request) -> None:
    context.backend.guard.check_bytes("the body", "batch_bytes_max", len(request.body))


def check_ops_count(context: Context, count: int) -> None:
    context.backend.guard.check_count("the batch", "batch_ops_max", count, "operations")


async def mark_body(context: Context, identity: commands.RequestIdentity, deadline: float) -> None:
    await context.backend.record_body_hash(identity, deadline)
