"""The entry for all HTTP requests: authenticates the caller, finds the route, and calls its handler."""

import re
from collections.abc import Iterable
from typing import Any, Final, NamedTuple
from urllib.parse import unquote_to_bytes

from multidict import istr

from kvstore import __version__
from kvstore.base.encoding import api
from kvstore.base.http.messages import JSON, Headers, Request, Response
from kvstore.errors import (
    Denied,
    InvalidArgument,
    KvError,
    MethodNotAllowed,
    NotFound,
    OutcomeUnknown,
    WrongRoute,
)
from kvstore.ports.http import (
    backup,
    batch,
    changes,
    cluster,
    console,
    kv,
    leases,
    locks,
    monitoring,
    old_site,
    openapi,
    queues,
    quotas,
    ranges,
    requests,
    schedules,
    shards,
    standby,
    txn,
    users,
    watch,
)
from kvstore.ports.http.exchange import Exchange, NamingExchange
from kvstore.ports.http.origins import HostNames, refuse_cross_origin
from kvstore.ports.http.routes import ANY_USER, IDENTITY, PUBLIC, Route
from kvstore.rules.access.caller import UNRESTRICTED
from kvstore.rules.access.grants import ADMIN, BACKUP
from kvstore.rules.access.tokens import token_in
from kvstore.service.service import Service
from kvstore.service.view.cluster_state import short_id

_SUBJECTS: Final = (
    kv,
    ranges,
    batch,
    requests,
    watch,
    txn,
    leases,
    locks,
    queues,
    schedules,
    cluster,
    shards,
    backup,
    standby,
    changes,
    users,
    quotas,
    monitoring,
    console,
)

_REQUEST_ID: Final = istr("KV-Request-Id")
_CLUSTER: Final = istr("KV-Cluster")
_ORIGIN: Final = istr("Origin")
_CONDITIONS: Final = ("If-Match", "If-None-Match", "If-Modified-Since", "If-Unmodified-Since", "If-Range")
_PROBES: Final = ("/livez", "/readyz")
_KEY_PREFIX: Final = "/v1/kv/"
_HOT: Final = {"GET": kv.get, "PUT": kv.put, "DELETE": kv.delete, "HEAD": kv.get}
"""The handlers for `/v1/kv/KEY` without a query string, by method. They skip the search of the routes."""
BODY_BYTES_MAX: Final = 65_536
"""This limits the body of routes that declare no limit of their own."""


class _Path(NamedTuple):
    template: str
    routes: dict[str, Route]
    """The routes of this path by method. HEAD is included if GET is."""

    def allow(self) -> str:
        return ", ".join(sorted((*self.routes, "OPTIONS")))


class Api:
    """The HTTP API of one node. It generates an id for each request without KV-Request-Id."""

    bundle_paths: Final = frozenset({"/v1/requests", "/v1/leases/keepalive"})

    def __init__(self, service: Service, more_routes: Iterable[Route] = ()) -> None:
        backend = service.backend
        self.service = service
        self.metrics = backend.metrics
        self.now: Any = backend.runtime.now
        self.request_s = backend.config.timeouts.request_s
        self._access = backend.access
        self._has_old_data = backend.has_old_data
        self._hosts = HostNames(backend.config, lambda: (node.client for node in backend.view.routes().nodes))
        self._id_prefix = backend.id_prefix.encode()
        self._id_count = 0
        self._cluster = ""
        self._document: bytes | None = None
        described = Route(
            "GET",
            "/v1/openapi.json",
            self._openapi,
            "openapi",
            "Describe this API as an OpenAPI document.",
            ANY_USER,
            answers={200: ("", dict[str, Any])},
            errors=(),
        )
        own = (route for subject in _SUBJECTS for route in subject.routes)
        self.routes = (*own, *more_routes, described)
        self._public = frozenset(route.path for route in self.routes if route.grant == PUBLIC)
        self.inner_targets = tuple(
            {route.path.partition("{")[0]: 0 for route in self.routes if route.is_nestable}
        )
        self._parameters = {
            route.name: (
                {each.name for each in route.parameters},
                {each.name for each in route.parameters if each.is_repeatable},
            )
            for route in self.routes
        }
        self._unhonoured = {
            route.name: [istr(name) for name in _CONDITIONS if name not in route.headers]
            for route in self.routes
        }
        names = [route.name for route in self.routes]
        assert len(names) == len(set(names)), f"two routes are called {max(names, key=names.count)}"
        paths: dict[str, _Path] = {}
        for route in self.routes:
            methods = paths.setdefault(route.path, _Path(route.path, {})).routes
            assert route.method not in methods, f"{route.method} {route.path} is declared twice"
            methods |= dict.fromkeys(("GET", "HEAD") if route.method == "GET" else (route.method,), route)
        self._fixed = {template: path for template, path in paths.items() if "{" not in template}
        self._patterns: dict[str, list[tuple[re.Pattern[str], _Path]]] = {}
        for template, path in paths.items():
            if "{" in template:
                self._patterns.setdefault(_subject_of(template), []).append((_pattern(template), path))

    def handle(self, request: Request) -> None:
        """Answer the request, now or later. This never raises a `KvError`."""
        expected, started_s = request.headers.get(_CLUSTER), self.now() - request.waited_s
        if expected is None or expected == self._cluster:
            exchange = Exchange(self, request, self._id_of(request.headers), started_s)
        else:
            exchange = NamingExchange(self, request, self._id_of(request.headers), started_s)
            own = self._cluster = short_id(self.service.backend.view.cluster_id().hex())
            if expected == "unknown":
                exchange.answer_by(self._screen_retry(exchange))
                return
            if expected not in ("any", own):
                detail = f"KV-Cluster names another cluster than this node's, which is {own or 'not founded'}"
                exchange.fail(WrongRoute(detail, reason="other-cluster"))
                return
        access = self._access
        caller = UNRESTRICTED if access.is_open else access.callers.get(exchange.credentials)
        if caller is None:
            exchange.answer_by(self._authenticate(exchange))
        else:
            exchange.caller = caller
            self._dispatch(exchange)

    def refusal(self, error: KvError, headers: Headers) -> Response:
        """Return the answer to input that the server could not parse as a request."""
        request_id = self._id_of(headers)
        error.request_id = request_id.decode()
        status, head, body = api.problem(error)
        self.metrics.requests.of("refused", str(status)).value += 1
        return Response(status, head + b"KV-Request-Id: %b\r\n" % request_id, body)

    def body_limit(self, method: str, target: str) -> tuple[str, int]:
        """Return the name and size of the limit on a request's body. The server asks before it reads one."""
        limits = self.service.backend.limits
        if method == "PUT" and target.startswith(_KEY_PREFIX):
            return "value_bytes_max", limits.value_bytes_max
        route = self._route_of(method, target)
        if route and route.body_limit:
            return route.body_limit, getattr(limits, route.body_limit)
        return "body_bytes_max", BODY_BYTES_MAX

    def refuse_unread(
        self, method: str, target: str, size: int, waited_s: float, timeout_s: float
    ) -> KvError | None:
        """Return an error for a large put to an overloaded shard. The server asks before it reads one."""
        if method != "PUT" or not target.startswith(_KEY_PREFIX) or "redirect" in target.partition("?")[2]:
            return None
        key = target.removeprefix(_KEY_PREFIX).partition("?")[0].encode("utf-8", "surrogateescape")
        router, arrived_at = self.service.backend.router, self.now() - waited_s
        return router.shedding.refusal(
            router.shard_of(unquote_to_bytes(key)), arrived_at, arrived_at + timeout_s, size
        )

    def _id_of(self, headers: Headers) -> bytes:
        if _REQUEST_ID in headers and (given := api.request_id_of(headers)) is not None:
            return given.encode()
        self._id_count += 1
        return b"%b-%x" % (self._id_prefix, self._id_count)

    async def _screen_retry(self, exchange: Exchange) -> None:
        """Go on with the retry of a write that an unknown cluster may have applied, unless that may be the
        source of this one."""
        if await self.service.backend.view.is_recent_copy(exchange.deadline):
            detail = "the write may have happened in the cluster of which this one is a copy"
            raise OutcomeUnknown(detail, reason="session-unknown")
        await self._authenticate(exchange)

    async def _authenticate(self, exchange: Exchange) -> None:
        """Authenticate credentials that are not cached, then dispatch the request. Authentication may have to
        read from the cluster. Public routes such as health checks skip that read, so they never wait."""
        path = exchange.request.target.partition("?")[0]
        if path in self._public or path.startswith(console.PATH):
            exchange.caller = self._access.authenticate_locally(exchange.credentials)
        else:
            exchange.caller = await self._access.authenticate(exchange.credentials)
        self._dispatch(exchange)

    def _dispatch(self, exchange: Exchange) -> None:
        request = exchange.request
        target = request.target
        try:
            if not exchange.caller.name and (self._hosts.is_for_all or _ORIGIN in request.headers):
                self._check_host(exchange)
            key = target.removeprefix(_KEY_PREFIX)
            is_plain = key != target and "?" not in key and "#" not in key
            if is_plain and (handler := _HOT.get(request.method)) and not self._has_old_data():
                exchange.route = handler.__name__
                if exchange.caller is not UNRESTRICTED:
                    self.service.backend.guard.admit(exchange.caller)
                self._check_conditions(exchange)
                handler(exchange, key)
            else:
                self._route(exchange)
        except KvError as error:
            exchange.fail(error)

    def _check_host(self, exchange: Exchange) -> None:
        caller, request = exchange.caller, exchange.request
        if caller is not UNRESTRICTED and not caller.is_observed:
            return
        try:
            self._hosts.check(request)
        except Denied:
            if self._hosts.is_for_all:
                # The whole target must match, so a probe that asks for details by a query is not exempt.
                is_exempt = request.target in _PROBES
            else:
                is_exempt = request.method in ("GET", "HEAD", "OPTIONS") or self._only_reads(exchange)
            if not is_exempt:
                raise

    def _only_reads(self, exchange: Exchange) -> bool:
        """Whether a POST is as harmless as a GET. A request with one of the `IDENTITY` headers is not,
        because its result may be stored for retries."""
        request = exchange.request
        if any(name in request.headers for name in IDENTITY):
            return False
        route = self._route_of(request.method, request.target)
        return bool(route and route.only_reads and route.only_reads(exchange))

    def _route(self, exchange: Exchange) -> None:
        request = exchange.request
        method = request.method
        if request.target == "*" and method == "OPTIONS":
            _answer_options(exchange, "DELETE, GET, HEAD, OPTIONS, POST, PUT")
            return
        path_text, query_text = api.split_target(request.target)
        if console.is_looked_for(request, path_text):
            console.redirect(exchange)
            return
        found = self._match(path_text)
        if found is None:
            raise NotFound("there is no such route; /v1/openapi.json lists all")
        path, arguments = found
        if method == "OPTIONS":
            _answer_options(exchange, path.allow())
            return
        route = path.routes.get(method)
        if route is None:
            allow = path.allow()
            raise MethodNotAllowed(f"{method} is not for {path.template}; allowed: {allow}", allow=allow)
        exchange.route = route.name
        if method == "POST":
            try:
                refuse_cross_origin(request.headers)
            except Denied:
                if not self._only_reads(exchange):
                    raise
        if route.grant != PUBLIC and exchange.caller is not UNRESTRICTED:
            self.service.backend.guard.admit(exchange.caller, route.grant)
        self._check_conditions(exchange)
        if query_text:
            exchange.query = api.parse_query(query_text, *self._parameters[route.name])
            exchange.wants_redirect = api.flag_of(exchange.query, "redirect")
        old_site.check(route, exchange)
        work = _audited(route, exchange, arguments) if route.audit else route.handler(exchange, *arguments)
        if work is not None:
            exchange.answer_by(work)

    def _check_conditions(self, exchange: Exchange) -> None:
        """Refuse a conditional header that the route does not declare, because its caller relies on it."""
        headers = exchange.request.headers
        for name in self._unhonoured[exchange.route]:
            if name in headers:
                raise InvalidArgument(f"{name} is not for this route, which would ignore the condition")

    def _route_of(self, method: str, target: str) -> Route | None:
        found = self._match(api.origin_form(target).partition("?")[0])
        return None if found is None else found[0].routes.get(method)

    def _match(self, text: str) -> tuple[_Path, tuple[str, ...]] | None:
        """Return the path that matches `text`, and the arguments in it."""
        path = self._fixed.get(text)
        if path is not None:
            return path, ()
        for pattern, path in self._patterns.get(_subject_of(text), ()):
            if match := pattern.fullmatch(text):
                return path, match.groups()
        plain = api.plain_path(text)
        return None if plain == text else self._match(plain)

    def _openapi(self, exchange: Exchange) -> None:
        if self._document is None:
            self._document = openapi.document(self.routes, __version__)
        exchange.respond(Response(200, JSON + exchange.head(), self._document))


async def _audited(route: Route, exchange: Exchange, arguments: tuple[str, ...]) -> None:
    with exchange.service.backend.begin_act(exchange, route.audit) as act:
        exchange.act, act.is_itemized = act, route.grant in (ADMIN, BACKUP)
        # Do not log an argument that looks like a token, which may have been pasted in place of a name.
        if arguments and token_in(f"Bearer {arguments[0]}") is None:
            act.note(subject=unquote_to_bytes(arguments[0].encode("utf-8", "surrogateescape")))
        if (work := route.handler(exchange, *arguments)) is not None:
            await work


def _subject_of(path: str) -> str:
    """Return the first two segments of the path, like `/v1/locks/`. They contain no arguments, so they can be
    used to look up the candidate routes."""
    return path[: path.find("/", path.find("/", 1) + 1) + 1]


def _pattern(template: str) -> re.Pattern[str]:
    """Compile a path template. `{key}` may contain slashes, and any other argument is one segment."""
    pattern = re.sub(r"\{(\w+)\}", lambda match: "(.*)" if match[1] == "key" else "([^/]+)", template)
    return re.compile(pattern, re.DOTALL)


def _answer_options(exchange: Exchange, allow: str) -> None:
    exchange.route = "options"
    exchange.respond(Response(204, b"Allow: %b\r\n%b" % (allow.encode(), exchange.head())))
