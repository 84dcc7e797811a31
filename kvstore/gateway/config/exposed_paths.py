"""Finds public routes that lead to what other routes protect, because one of the two rewrites its paths."""

from collections.abc import Callable, Iterable, Iterator
from itertools import product, zip_longest
from typing import Final, NamedTuple

from kvstore.gateway.settings import RouteSettings, Settings, origin_of
from kvstore.gateway.steps.paths import base_path_of
from kvstore.gateway.steps.routes import covers_host, in_order
from kvstore.rules.patterns import Pattern, canonical_path, is_placeholder

_ANY: Final = "*"
"""A wildcard of a pattern. In a request it stands for a method or a segment that no route names."""


class _Way(NamedTuple):
    """How a route leads to those URLs of its backend that have the same path. Paths are lists of segments."""

    number: int
    pattern: Pattern
    origins: set[str]
    stripped: list[str]
    base: list[str]
    kept: list[str]

    @property
    def is_rewritten(self) -> bool:
        return self.stripped != self.base

    def request_for(self, reached: list[str]) -> str:
        """The path that a caller sends to reach this path of the backend."""
        return "/" + "/".join(self.stripped + reached[len(self.base) :])


def exposed_paths(parsed: Settings) -> Iterator[tuple[str, str]]:
    """Yield each public route that `strip_prefix` or its backend's path leads to a path which otherwise needs
    a token, for the same host and method. The routes and backends must be valid."""
    for where, problem in _ways_around(parsed, lambda public, _: public.is_rewritten):
        step = "remove strip_prefix or the path in the backend's URL, or give what is public a route"
        yield where, f"{problem}: {step} with `auth: none` under both paths"


def bypassed_routes(parsed: Settings) -> Iterator[tuple[str, str]]:
    """Yield each plain public route, like `/*`, that serves what a protected route is rewritten to. That may
    be meant, since the backend can tell the two apart by the passport. A narrower public route is meant."""

    def is_suspect(public: _Way, protected: _Way) -> bool:
        is_narrower = len(public.base + public.kept) > len(protected.base + protected.kept)
        is_plain = public.pattern.is_open_ended and not public.is_rewritten
        return protected.is_rewritten and is_plain and not is_narrower

    found = dict[str, str]()
    for where, problem in _ways_around(parsed, is_suspect):
        found.setdefault(where, f"{problem}: give it another backend, or narrow its pattern")
    yield from found.items()


def _ways_around(parsed: Settings, is_suspect: Callable[[_Way, _Way], bool]) -> Iterator[tuple[str, str]]:
    """`is_suspect` chooses the pairs of a public and a protected way that are tried."""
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
        ways = _ways(number, patterns[number], route, parsed.backends[route.backend].urls)
        (protected if parsed.demands_of(route) else public).extend(ways)
    for one, other in product(public, protected):
        if one.origins.isdisjoint(other.origins) or not is_suspect(one, other):
            continue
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
                    f"which needs one by routes[{other.number}]",
                )


def _ways(number: int, pattern: Pattern, route: RouteSettings, urls: Iterable[str]) -> Iterator[_Way]:
    written = _segments(pattern.path.removesuffix("/*"))
    path = [_ANY if is_placeholder(each) else canonical_path(each) for each in written]
    count = len(_segments(route.strip_prefix or ""))
    origins_by_base = dict[str, set[str]]()
    for url in urls:
        origins_by_base.setdefault(canonical_path(base_path_of(url)), set()).add(origin_of(url))
    for base, origins in origins_by_base.items():
        yield _Way(number, pattern, origins, path[:count], _segments(base), path[count:])


def _reached_by_both(one: _Way, other: _Way, depth: int) -> Iterator[list[str]]:
    """The most general path of each length that both ways lead to. No pattern tells paths apart by more than
    `depth` further segments."""
    shorter, longer = sorted((one, other), key=lambda way: len(way.base + way.kept))
    start, path = shorter.base + shorter.kept, longer.base + longer.kept
    pairs = list(zip_longest(start, path, fillvalue=_ANY))
    if len(start) < len(path) and not shorter.pattern.is_open_ended:
        return
    if all(first == second or _ANY in (first, second) for first, second in pairs):
        common = [second if first == _ANY else first for first, second in pairs]
        if one.pattern.is_open_ended and other.pattern.is_open_ended:
            yield from (common + [_ANY] * more for more in range(1, depth + 2))
        yield common


def _segments(path: str) -> list[str]:
    return [each for each in path.split("/") if each]
