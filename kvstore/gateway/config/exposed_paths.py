"""Finds public routes whose rewritten paths lead to what other routes protect."""

from collections.abc import Iterator
from itertools import product, zip_longest
from typing import Final, NamedTuple

from kvstore.gateway.settings import RouteSettings, Settings, origin_of
from kvstore.gateway.steps.paths import base_path_of
from kvstore.gateway.steps.routes import covers_host, in_order
from kvstore.rules.patterns import Pattern, canonical_path, is_placeholder

_ANY: Final = "*"
"""A wildcard of a pattern. In a request it stands for a method or a segment that no route names."""


class _Way(NamedTuple):
    """How a route leads to one URL of its backend. Paths are lists of segments."""

    number: int
    pattern: Pattern
    origin: str
    stripped: list[str]
    base: list[str]
    kept: list[str]

    def request_for(self, reached: list[str]) -> str:
        """The path that a caller sends to reach this path of the backend."""
        return "/" + "/".join(self.stripped + reached[len(self.base) :])


def exposed_paths(parsed: Settings) -> Iterator[tuple[str, str]]:
    """Yield each public route that `strip_prefix` or its backend's path leads to a path which otherwise needs
    a token, for the same host and method. The routes and backends must be valid."""
    patterns = [route.pattern() for route in parsed.routes]
    hosts = {page.pattern(path): page.host_name for path, page in parsed.pages.items()}
    hosts |= {pattern: route.host_name for pattern, route in zip(patterns, parsed.routes, strict=True)}
    ordered = in_order(hosts, hosts)
    depth = max(len(_segments(each.path)) for each in ordered)

    def takes(way: _Way, host: str, endpoint: str) -> bool:
        matching = (each for each in ordered if covers_host(hosts[each], host) and each.covers(endpoint))
        return next(matching, None) is way.pattern

    public, protected = list[_Way](), list[_Way]()
    for number, route in enumerate(parsed.routes):
        for url in parsed.backends[route.backend].urls:
            way = _way(number, patterns[number], route, url)
            if parsed.demands_of(route):
                protected.append(way)
            elif way.stripped != way.base:
                public.append(way)
    for one, other in product(public, protected):
        for reached, host, method in product(
            _reached_by_both(one, other, depth),
            (hosts[one.pattern], hosts[other.pattern]),
            filter(None, (one.pattern.method, other.pattern.method, "GET", "HEAD", _ANY)),
        ):
            free, guarded = (f"{method} {way.request_for(reached)}" for way in (one, other))
            if takes(one, host, free) and takes(other, host, guarded):
                yield (
                    f"routes[{one.number}]",
                    f"{free!r} needs no token, and reaches the same path of the backend as {guarded!r}, "
                    f"which needs one by routes[{other.number}]: remove strip_prefix or the path in the "
                    "backend's URL, or give what is public a route with `auth: none` under both paths",
                )


def _way(number: int, pattern: Pattern, route: RouteSettings, url: str) -> _Way:
    written = _segments(pattern.path.removesuffix("/*"))
    path = [_ANY if is_placeholder(each) else canonical_path(each) for each in written]
    count = len(_segments(route.strip_prefix or ""))
    base = _segments(canonical_path(base_path_of(url)))
    return _Way(number, pattern, origin_of(url), path[:count], base, path[count:])


def _reached_by_both(one: _Way, other: _Way, depth: int) -> Iterator[list[str]]:
    """The most general path of each length that both ways lead to. No pattern tells paths apart by more than
    `depth` further segments."""
    shorter, longer = sorted((one, other), key=lambda way: len(way.base + way.kept))
    start, path = shorter.base + shorter.kept, longer.base + longer.kept
    pairs = list(zip_longest(start, path, fillvalue=_ANY))
    if one.origin != other.origin or (len(start) < len(path) and not shorter.pattern.is_open_ended):
        return
    if all(first == second or _ANY in (first, second) for first, second in pairs):
        common = [second if first == _ANY else first for first, second in pairs]
        if one.pattern.is_open_ended and other.pattern.is_open_ended:
            yield from (common + [_ANY] * more for more in range(1, depth + 2))
        yield common


def _segments(path: str) -> list[str]:
    return [each for each in path.split("/") if each]
