"""Validates the gateway's settings. Each check yields the path and the problem of every wrong setting."""

import re
from collections.abc import Callable, Iterator
from typing import Any, Final
from urllib.parse import urlsplit

from msgspec.structs import replace

from kvstore.apps.web.callers import network_of
from kvstore.base.config import split_address
from kvstore.client.transport.routes import addresses_of
from kvstore.errors import InvalidArgument
from kvstore.gateway import passport
from kvstore.gateway.config.caller_checks import wrong_for_callers
from kvstore.gateway.config.exposed_paths import exposed_paths
from kvstore.gateway.config.route_checks import wrong_in_host, wrong_in_route
from kvstore.gateway.settings import (
    QUEUE_WAIT_S_MAX,
    Auth,
    BackendSettings,
    PageSettings,
    RouteSettings,
    Settings,
    origin_of,
)
from kvstore.gateway.steps.paths import base_path_of, why_unmatchable
from kvstore.gateway.steps.routes import caseless_twin, covers_host, in_order
from kvstore.gateway.steps.section_paths import PageParameters, placeholders_of
from kvstore.rules.access.tokens import id_of
from kvstore.rules.limits.policy import parse_rate
from kvstore.rules.patterns import Pattern

_HOST: Final = re.compile(rb"[\w.:%-]+")
"""A host name or an IP address. Rejects unexpanded templates like `${HOST}`."""


def contradictions(parsed: Settings) -> Iterator[tuple[str, str]]:
    """Find the settings that would not work as they are written. Ask only for the first, because the later
    checks rely on the earlier ones."""
    for name, address in (("listen", parsed.listen), ("admin", parsed.admin)):
        try:
            split_address(address)[0].encode("idna")
        except UnicodeError:
            yield name, f"expected a valid host name, found {address!r}"
        except ValueError as error:
            yield name, str(error)
    (host, port), (admin_host, admin_port) = split_address(parsed.listen), split_address(parsed.admin)
    if port == admin_port and (host == admin_host or "0.0.0.0" in (host, admin_host)):
        yield "admin", f"expected another port than that of listen, found {parsed.admin!r}"
    yield from _wrong_in_store(parsed)
    for number, network in enumerate(parsed.trusted_proxies):
        if _error_of(network_of, network):
            yield f"trusted_proxies[{number}]", f'expected a network like "10.0.0.0/8", found {network!r}'
    if (rate := parsed.address_limit) is not None and (problem := _error_of(parse_rate, {"rate": rate})):
        yield "address_limit", f'expected a limit like "100/second": {problem}'
    if parsed.passport_keys and (problem := _error_of(passport.parse_keys, parsed.passport_keys)):
        yield "passport_keys", problem
    for where, jwt in parsed.jwt_sections.items():
        if "://" in jwt.keys and _error_of(lambda url: origin_of("{}://{}".format(*urlsplit(url))), jwt.keys):
            yield f"{where}.keys", f"expected a file, or an http(s) URL without a user, found {jwt.keys!r}"
        if "://" in jwt.keys and not (_is_reachable(jwt.keys) and _is_sendable(jwt.keys)):
            expected = "expected a URL with a valid host and port, and without blanks"
            yield f"{where}.keys", f"{expected}, found {jwt.keys!r}"
        if not jwt.algorithms:
            yield f"{where}.algorithms", "expected at least one algorithm"
    yield from wrong_for_callers(parsed)
    for name, backend in parsed.backends.items():
        if not name.isprintable():
            yield "backends", f"expected names without invisible characters, found {name!r}"
        yield from _wrong_in_backend(f"backends.{name}", backend)
    for number, route in enumerate(parsed.routes):
        where = f"routes[{number}]"
        if problem := _error_of(Pattern, route.match):
            yield f"{where}.match", problem
        else:
            yield from wrong_in_route(where, route, has_cors=bool(route.cors or parsed.cors))
        if route.idempotency is not None and (parsed.auth_of(route) == "none" or not parsed.store):
            yield f"{where}.idempotency", "expected store, and auth: token or jwt: keys are per caller"
        yield from _wrong_references(where, route.backend, parsed)
        urls = parsed.backends[route.backend].urls
        if route.rewrite_cookie_paths and not (route.strip_prefix or any(map(base_path_of, urls))):
            yield f"{where}.rewrite_cookie_paths", "expected strip_prefix, or a path in the URLs"
        yield from _wrong_auth(f"{where}.auth", parsed.auth_of(route), parsed)
    for path, page in parsed.pages.items():
        yield from _wrong_in_page(f"pages.{path}", path, page, parsed)
    if not parsed.routes and not parsed.pages:
        yield "", "expected routes or pages: there is nothing to serve"
    yield from ((where, problem) for where, problem, is_missed in _without_effect(parsed) if is_missed)
    yield from exposed_paths(parsed)


def _wrong_in_store(parsed: Settings) -> Iterator[tuple[str, str]]:
    try:
        addresses, is_tls = addresses_of(parsed.store_endpoints)
    except InvalidArgument as error:
        yield "store", error.detail
        return
    if parsed.store and not addresses:
        yield "store", 'expected addresses like "127.0.0.1:7401", found only empty ones'
    if parsed.store_tls is not None:
        if not is_tls:
            yield "store_tls", "expected addresses in store, with https:// or without a scheme"
        if parsed.store_tls.key is not None and parsed.store_tls.certificate is None:
            yield "store_tls", "expected the certificate that belongs to the key"
    if not addresses and parsed.policies_file is not None:
        yield "store", "expected addresses, because policies_file is set"
    if parsed.store_token is not None and id_of(parsed.store_token) is None:
        yield "store_token", "expected a token like kv_..., as `kvctl user add` prints it"


def _wrong_in_backend(where: str, backend: BackendSettings) -> Iterator[tuple[str, str]]:
    if not backend.urls:
        yield f"{where}.urls", "expected at least one URL"
    for number, url in enumerate(backend.urls):
        if problem := _error_of(origin_of, url) or _error_of(base_path_of, url):
            yield f"{where}.urls[{number}]", problem
        elif "{" in urlsplit(url).path:
            yield f"{where}.urls[{number}]", f"expected a path without placeholders, found {url!r}"
        elif backend.tls is not None and urlsplit(url).scheme != "https":
            yield f"{where}.urls[{number}]", f"expected https://, because the backend has tls, found {url!r}"
    if backend.tls is not None and backend.tls.key is not None and backend.tls.certificate is None:
        yield f"{where}.tls", "expected the certificate that belongs to the key"
    if backend.queue is not None and (wait_s := backend.queue.wait) > QUEUE_WAIT_S_MAX:
        yield f"{where}.queue.wait", f"expected at most {QUEUE_WAIT_S_MAX}s, found {wait_s:g}s"
    if backend.health is not None and not re.fullmatch("/[!-~]*", path := backend.health.path):
        yield f"{where}.health.path", f'expected a path like "/healthz", percent-encoded, found {path!r}'


def _wrong_in_page(where: str, path: str, page: PageSettings, parsed: Settings) -> Iterator[tuple[str, str]]:
    if not path.startswith("/") or "*" in path or _error_of(Pattern, f"GET {path}"):
        yield where, f'expected a path like "/home", found {path!r}'
    yield from wrong_in_host(where, page)
    if not page.sections:
        yield f"{where}.sections", "expected at least one section"
    yield from _wrong_auth(f"{where}.auth", parsed.auth_of(page), parsed)
    known = PageParameters(path, page.parameters).names
    for name, section in page.sections.items():
        yield from _wrong_in_section_path(f"{where}.sections.{name}.path", section.path, known)
        yield from _wrong_references(f"{where}.sections.{name}", section.backend, parsed)


def _wrong_in_section_path(where: str, path: str, known: frozenset[str]) -> Iterator[tuple[str, str]]:
    if not path.startswith("/"):
        yield where, f'expected a path like "/top", found {path!r}'
    if not _is_sendable(path):
        yield where, f"expected a path with blanks written as %20, found {path!r}"
    for word in sorted(set(placeholders_of(path)) - known):
        yield where, f"{{{word}}} has no value: add {word} to the page's parameters, or write %7B{word}%7D"
    if found := re.search(r"/:(\w+)", path.partition("?")[0]):
        yield where, f"a parameter is written {{{found[1]}}}; write %3A for the colon itself"


def _error_of(parse: Callable[[Any], object], value: object) -> str | None:
    """The message with which `parse` rejects the value, or None if the value is valid."""
    try:
        parse(value)
    except (InvalidArgument, ValueError) as error:
        return error.detail if isinstance(error, InvalidArgument) else str(error)
    return None


def _wrong_references(where: str, backend: str, parsed: Settings) -> Iterator[tuple[str, str]]:
    if backend not in parsed.backends:
        known = ", ".join(parsed.backends) or "none"
        yield f"{where}.backend", f"expected the name of a backend, found {backend!r}; there are: {known}"


def _wrong_auth(where: str, auth: Auth, parsed: Settings) -> Iterator[tuple[str, str]]:
    if auth == "jwt" and not parsed.jwt_sections:
        yield where, "expected 'jwt' with its keys in this file, which is missing"


def idle_settings(parsed: Settings) -> Iterator[tuple[str, str]]:
    """Find the settings that have no effect and are harmless, because requests are handled as intended
    anyway. They only get a warning."""
    yield from ((where, problem) for where, problem, is_missed in _without_effect(parsed) if not is_missed)


def _without_effect(parsed: Settings) -> Iterator[tuple[str, str, bool]]:
    """Yield the path and problem of routes and backends without effect, and whether requests are therefore
    handled differently than the file intends."""
    yield from _unreachable_routes(parsed)
    used = {route.backend for route in parsed.routes}
    used |= {section.backend for page in parsed.pages.values() for section in page.sections.values()}
    for name, backend in parsed.backends.items():
        for number, url in enumerate(backend.urls):
            if not _is_reachable(url):
                problem = f"expected a valid host and port, found {url!r}"
                yield f"backends.{name}.urls[{number}]", problem, name in used


def _unreachable_routes(parsed: Settings) -> Iterator[tuple[str, str, bool]]:
    # Pages are tried before routes.
    places: dict[Pattern, tuple[str, RouteSettings | PageSettings]] = {
        **{each.pattern(path): (f"pages.{path}", each) for path, each in parsed.pages.items()},
        **{each.pattern(): (f"routes[{n}].match", each) for n, each in enumerate(parsed.routes)},
    }
    hosts = {pattern: each.host_name for pattern, (_, each) in places.items()}
    patterns = in_order(places, hosts)
    twins = {pattern: caseless_twin(pattern) for pattern in patterns}
    for number, pattern in enumerate(patterns):
        where, own = places[pattern]
        earlier = [each for each in patterns[:number] if covers_host(hosts[each], hosts[pattern])]
        if problem := why_unmatchable(pattern):
            yield where, problem, True
        elif pattern.is_hidden_by(earlier):
            first = next((each for each in earlier if pattern.is_hidden_by([each])), None)
            taker = "others" if first is None else repr(first.text)
            problem = f"{pattern.text!r} is never taken, because its requests go to {taker}"
            is_missed = first is None or not _does_the_same(own, places[first][1], parsed)
            yield where, f"{problem}: remove it, or change the order (pages come before routes)", is_missed
        else:
            demands = parsed.demands_of(own)
            stricter = [twins[each] for each in earlier if not parsed.demands_of(places[each][1]) <= demands]
            if stricter and twins[pattern].is_hidden_by(stricter):
                yield where, f"{pattern.text!r} differs only in case from a protected route: rename it", True


def _does_the_same(
    one: RouteSettings | PageSettings, other: RouteSettings | PageSettings, parsed: Settings
) -> bool:
    if not (isinstance(one, RouteSettings) and isinstance(other, RouteSettings)):
        return False
    plain = [replace(each, match="", auth=parsed.auth_of(each)) for each in (one, other)]
    return plain[0] == plain[1]


def _is_reachable(url: str) -> bool:
    parts = urlsplit(url)
    try:
        host = (parts.hostname or "").encode("idna")
    except UnicodeError:
        return False
    return parts.port != 0 and _is_sendable(parts.netloc) and _HOST.fullmatch(host) is not None


def _is_sendable(text: str) -> bool:
    return text.isprintable() and " " not in text
