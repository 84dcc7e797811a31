"""Routing: a request takes the first route whose pattern matches."""

from collections.abc import Iterable, Mapping

from kvstore.base.http.messages import Request
from kvstore.errors import InvalidArgument, MethodNotAllowed
from kvstore.gateway.problems import NoRoute
from kvstore.gateway.steps.paths import host_of
from kvstore.rules.patterns import Pattern, canonical_path, caseless


class Routes[T]:
    """An ordered list of patterns, like `POST /api/*`, each with its destination. `hosts` restricts patterns
    to one host each. A host is in lower case, and may begin with `*.`. `demands` has what each route asks of
    its callers, from `Settings.demands_of`."""

    def __init__(
        self,
        routes: Iterable[tuple[Pattern, T]],
        hosts: Mapping[Pattern, str] = {},
        demands: Mapping[Pattern, frozenset[str]] = {},
    ) -> None:
        destinations = dict(routes)
        listed = [(each, destinations[each]) for each in in_order(destinations, hosts)]
        self._routes = [route for route in listed if not hosts.get(route[0])]
        self._by_host: dict[str, Routes[T]] = {
            host: Routes((each for each in listed if covers_host(hosts.get(each[0], ""), host)), {}, demands)
            for host in filter(None, set(hosts.values()))
        }
        self._demands = {each: demands.get(each, frozenset()) for each in destinations}
        self._stricter: dict[Pattern, list[Pattern]] = {}
        """For each route, the earlier ones that demand more of a caller, as caseless patterns."""
        protected: list[tuple[Pattern, frozenset[str]]] = []
        for pattern, _ in self._routes:
            own = self._demands[pattern]
            self._stricter[pattern] = [twin for twin, theirs in protected if not theirs <= own]
            if own:
                protected.append((caseless_twin(pattern), own))
        self._wildcards = sorted((host for host in self._by_host if host[0] == "*"), key=len, reverse=True)
        self.has_hosts = bool(self._by_host)

    def for_host(self, authority: str) -> Routes[T]:
        """The routes for a request whose Host is `authority`. Its case and its port do not count."""
        host = host_name_of(authority)
        if host not in self._by_host:
            host = next((each for each in self._wildcards if covers_host(each, host)), "")
        return self._by_host.get(host, self)

    def find(self, method: str, path: str, asked_method: str | None = None) -> tuple[Pattern, T]:
        """Return the first matching route. For a CORS preflight, return the route of `asked_method` instead,
        unless the first match is explicitly for OPTIONS.

        Raises: NoRoute, MethodNotAllowed, InvalidArgument."""
        if "%" in path:
            path = canonical_path(path)
        found = self._first(method, path)
        if asked_method is not None and (found is None or not found[0].method):
            method = asked_method
            found = self._first(method, path)
        if found is not None:
            return found
        others = {each.method for each, _ in self._routes if each.covers(f"{each.method} {path}")}
        if not others:
            raise NoRoute("no route of this gateway covers the path")
        if method == "OPTIONS" and (found := self._first(min(others), path)):
            return found  # let the backend list the methods that it allows
        allow = ", ".join([*sorted(others - {"HEAD"}), *(["HEAD"] if others & {"GET", "HEAD"} else [])])
        raise MethodNotAllowed(f"no route covers {method} here; allowed: {allow}", allow=allow)

    def guard_of_options(self, taken: Pattern, path: str) -> tuple[Pattern, T] | None:
        """Return the path's route for GET, if the caller of an OPTIONS request must satisfy that too.

        That is so if the request has `taken` the route of another method, which demands less of its callers.
        Many backends answer an unexpected method as they would a GET, so OPTIONS could bypass the stricter
        route."""
        found = None if taken.method in ("", "OPTIONS") else self._first("GET", canonical_path(path))
        return found if found and not self._demands[found[0]] <= self._demands[taken] else None

    def _first(self, method: str, path: str) -> tuple[Pattern, T] | None:
        endpoint = f"{method} {path}"
        for route in self._routes:
            if path.startswith(route[0].prefix) and route[0].covers(endpoint):
                if stricter := self._stricter[route[0]]:
                    _check_case(caseless(endpoint), stricter)
                return route
        return None


def _check_case(endpoint: str, stricter: list[Pattern]) -> None:
    for each in stricter:
        if each.covers(endpoint):
            raise InvalidArgument(
                "the path differs only in case from that of a protected route, and many servers ignore case: "
                "spell it as that route does, or rename one of the two"
            )


def caseless_twin(pattern: Pattern) -> Pattern:
    return Pattern(f"{pattern.method} {pattern.path}", is_caseless=True)


def in_order(patterns: Iterable[Pattern], hosts: Mapping[Pattern, str]) -> list[Pattern]:
    """The order in which patterns are tried: as given, except that a HEAD pattern moves before any GET
    pattern that would otherwise match all its requests."""
    ordered: list[Pattern] = []
    for pattern in patterns:
        at = len(ordered)
        for number, each in enumerate(ordered if pattern.method == "HEAD" else ()):
            if covers_host(hosts.get(each, ""), hosts.get(pattern, "")) and pattern.is_hidden_by([each]):
                at = number if each.method == "GET" else at
                break
        ordered.insert(at, pattern)
    return ordered


def covers_host(wanted: str, host: str) -> bool:
    """Whether a route for the host `wanted`, or for any host if that is empty, takes requests for `host`."""
    return wanted in ("", host) or (wanted[0] == "*" and host.endswith(wanted[1:]))


def host_name_of(authority: str) -> str:
    """The host in lower case, without a port or a final dot."""
    host = authority if authority.endswith("]") else authority.rsplit(":", 1)[0]
    return host.lower().removesuffix(".")


def requested_host(request: Request) -> str:
    """The host and port that the caller asked for, or empty. The chain has validated them."""
    in_target = "" if request.target[0] == "/" else host_of(request.target)
    return in_target or request.headers.get("Host", "")
