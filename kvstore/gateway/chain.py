"""The chain of steps that a request passes. It is rebuilt whenever the configuration changes.

1. Set the trace context, find the caller's address, and apply this process's limit per address.
2. Normalize the path and find the route. With `cors`, answer a preflight.
3. Authenticate the caller by a JWT with the route's scopes, or by an API token that allows the route.
4. Check all shared rate limits, in one request to the store.
5. Buffer the body.
6. Replay the stored response, if the Idempotency-Key has one.
7. Build the headers for the backend, including the passport.
8. Acquire a slot at the backend, wait for one in its queue, or shed the request.
9. Pass the circuit breaker and proxy to the backend, or compose a page from several backends.

Cheap steps come first. Authentication comes before the shared limits, so anonymous callers cannot use them
up. Shedding comes before the breaker, so shed requests do not count as failures of the backend.
"""

import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from multidict import istr

from kvstore.apps.web.callers import Callers
from kvstore.base.encoding.api import split_target
from kvstore.errors import InvalidArgument, KvError, MethodNotAllowed
from kvstore.gateway.call import GatewayCall, Step
from kvstore.gateway.steps.cors import Cors
from kvstore.gateway.steps.paths import host_of, normalize_path
from kvstore.gateway.steps.preflights import asked_method
from kvstore.gateway.steps.rate_limit import AddressLimit
from kvstore.gateway.steps.routes import Routes, requested_host
from kvstore.gateway.steps.trace import next_traceparent

_NONE: Final = ()
_HOST: Final = istr("Host")
_TRACEPARENT: Final = istr("traceparent")
_HOST_FORM: Final = re.compile(r"(?:[A-Za-z0-9._~%!$&'()*+,;=-]*|\[[0-9A-Fa-f:.]+\])(?::[0-9]*)?")
"""A host and optional port (RFC 3986 3.2.2). Validated because backends build links from the host."""


class Chain:
    """Runs the steps that all requests share (1 and 2), and finds the remaining steps by the route.
    `has_cors` says whether the steps of any route begin with `Cors`."""

    def __init__(
        self,
        routes: Routes[Sequence[Step]],
        callers: Callers,
        getrandbits: Callable[[int], int],
        scheme: str,
        address_limit: AddressLimit | None = None,
        *,
        cors: Cors | None = None,
        has_cors: bool = False,
    ) -> None:
        self.cors = cors
        """The CORS step for requests that match no route."""
        self._has_cors = has_cors or cors is not None
        self._routes = routes
        self._callers = callers
        self._getrandbits = getrandbits
        self._scheme = scheme
        self._address_limit = address_limit

    def route(self, call: GatewayCall) -> Sequence[Step]:
        """Set the call's address, path and route, and return the steps of that route. Raises: KvError."""
        if call.method == "TRACE":
            raise MethodNotAllowed("TRACE is not allowed: it would reveal headers meant for backends")
        path, query = split_target(call.request.target)
        if query:
            call.query = f"?{query}"
        self._set_origin(call)
        if self._address_limit is not None:
            self._address_limit(call)
        call.path = path = normalize_path(path)
        routes = self._routes
        if routes.has_hosts:
            routes = routes.for_host(requested_host(call.request))
        asked = asked_method(call) if call.method == "OPTIONS" else None
        pattern, steps = routes.find(call.method, path, asked)
        if call.method == "OPTIONS" and not (asked and isinstance(steps[0], Cors)):
            pattern, steps = routes.guard_of_options(pattern, path) or (pattern, steps)
        call.route = pattern.text
        return steps

    def cors_of(self, call: GatewayCall) -> Cors | None:
        """Return the CORS step whose headers belong on the error response after `route` has raised. The route
        is looked up again, because `route` may have failed before its own lookup."""
        if not self._has_cors:
            return None
        try:
            path = split_target(call.request.target)[0]
            with suppress(InvalidArgument):  # a rejected path is matched as it was sent
                path = normalize_path(path)
            routes = self._routes.for_host(requested_host(call.request))
            try:
                found = [routes.find(call.method, path, asked_method(call))]
            except MethodNotAllowed as error:
                found = [routes.find(method, path) for method in error.fields["allow"].split(", ")]
        except KvError:
            return self.cors
        return next((steps[0] for _, steps in found if isinstance(steps[0], Cors)), None)

    def _set_origin(self, call: GatewayCall) -> None:
        """Set the caller's address and scheme, and the X-Forwarded and trace headers for the backend."""
        request, headers = call.request, call.request.headers
        hosts = headers.getall(_HOST, _NONE)
        if len(hosts) > 1:
            raise InvalidArgument("malformed HTTP request: it has more than one Host")
        host, scheme = hosts[0] if hosts else "", self._scheme
        if request.target[0] != "/":
            host = host_of(request.target) or host
        if not _HOST_FORM.fullmatch(host):
            raise InvalidArgument("malformed HTTP request: its host is not a valid name or address")
        hops = self._callers.peer(request.address)
        if hops.is_trusted:
            hops = self._callers.behind(hops, ",".join(headers.getall("X-Forwarded-For", _NONE)))
            host = headers.get("X-Forwarded-Host", host)
            forwarded = headers.get("X-Forwarded-Proto", "").lower()
            scheme = forwarded if forwarded in ("http", "https") else scheme
        call.address, call.scheme = hops.caller, scheme
        traceparent, is_same = next_traceparent(headers.get(_TRACEPARENT), self._getrandbits)
        call.fields = (
            f"X-Forwarded-For: {hops.text}\r\nX-Forwarded-Proto: {scheme}\r\nX-Forwarded-Host: {host}\r\n"
            f"X-Request-Id: {call.id}\r\ntraceparent: {traceparent}\r\n"
        )
        if is_same and "tracestate" in headers:
            call.fields += f"tracestate: {','.join(headers.getall('tracestate'))}\r\n"
