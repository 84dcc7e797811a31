"""From gateway.yaml and environment variables to `Settings`, or to a `ConfigError` that can be acted on."""

from __future__ import annotations

import importlib.util
import re
from collections.abc import Iterator, Mapping
from difflib import get_close_matches
from typing import Any, Final, TypeVar, get_args, get_type_hints
from urllib.parse import urlsplit

import msgspec

from kvstore.access.tokens import id_of
from kvstore.apps.callers import network_of
from kvstore.client.routes import addresses_of
from kvstore.config import ConfigError, split_address
from kvstore.config.reading import friendly
from kvstore.config.yaml_scalars import schema_of
from kvstore.config.yaml_text import read_yaml, shown
from kvstore.errors import InvalidArgument
from kvstore.gateway import passport, settings
from kvstore.gateway.route_checks import flaws_in
from kvstore.gateway.settings import Seconds, Settings
from kvstore.limiter.policy import parse_rate
from kvstore.patterns import Pattern
from kvstore.units import duration_ms

PREFIX: Final = "KVGATEWAY_"
_TEXTS: Final = (
    "listen",
    "admin",
    "auth",
    "address_limit",
    "passport_keys",
    "store_token",
    "jwt_issuer",
    "jwt_audience",
    "jwt_keys",
    "tls_certificate",
    "tls_key",
    "store_tls_ca",
    "store_tls_certificate",
    "store_tls_key",
)
_LISTS: Final = ("store", "trusted_proxies", "jwt_algorithms")
_NOT_IN_FILES: Final = ("file", "passport_keys", "unused", "flaws")
_ROUTE: Final = re.compile(r"(.+?)=(https?://[^,]+)")
_NESTED: Final[dict[str, type[settings.Section]]] = {
    "breaker": settings.Breaker,
    "jwt": settings.Jwt,
    "tls": settings.Tls,
    "store_tls": settings.StoreTls,
}
DURATION_MS_MAX: Final = 86_400_000

T = TypeVar("T", bound=settings.Section)


def parse(content: bytes | str | None, file: str, environment: Mapping[str, str]) -> Settings:
    """`content` is None where there is no file. Raises: ConfigError."""
    doubts: list[str] = []
    tree = {} if content is None else read_yaml(content, file, schema_of(Settings), doubts.append)
    if tree is None:
        tree = {}
    if not isinstance(tree, dict):
        raise ConfigError(file, "", f"expected a mapping with backends and routes, found {shown(tree)}")
    for name in _NOT_IN_FILES:
        if name in tree:
            raise ConfigError(file, name, "no such setting")
    if isinstance(tree.get("store_tls"), str):  # as `tls=` of the clients
        tree["store_tls"] = {"ca": tree["store_tls"]}
    tree, unused = _override(tree, environment, file)
    parsed = _convert_all(tree, file)
    parsed = msgspec.structs.replace(parsed, file=file, unused=(*doubts, *unused))
    for path, problem in _contradictions(parsed):
        raise ConfigError(file, path, problem)
    flaws = tuple(printable(f"{path}: {problem}") for path, problem in flaws_in(parsed))
    return msgspec.structs.replace(parsed, flaws=flaws)


def printable(text: str) -> str:
    """A message with escapes in place of control characters, which names in the file may contain."""
    return "".join(each if each.isprintable() else ascii(each)[1:-1] for each in text)


def _override(
    tree: dict[str, Any], environment: Mapping[str, str], file: str
) -> tuple[dict[str, Any], list[str]]:
    tree = dict(tree)
    unused = []
    known = (*_TEXTS, *_LISTS, "routes")
    for variable in sorted(environment):
        name = variable.removeprefix(PREFIX).lower()
        value = environment[variable]
        if name == variable.lower() or not value:
            continue
        if name == "routes":
            _set_routes(tree, variable, value, file)
        elif name in known:
            converted: Any = value if name in _TEXTS else [each.strip() for each in value.split(",")]
            section, _, field = name.rpartition("_")
            if section in _NESTED:
                present = tree.get(section) or {}
                if not isinstance(present, dict):
                    raise ConfigError(file, section, f"expected a mapping, found {shown(present)}")
                tree[section] = present | {field: converted}
            else:
                tree[name] = converted
        elif close := get_close_matches(name, known, n=1, cutoff=0.85):
            unused.append(f"{variable} sets nothing: did you mean {PREFIX}{close[0].upper()}?")
    return tree, unused


def _set_routes(tree: dict[str, Any], variable: str, value: str, file: str) -> None:
    """`PATTERN=URL,PATTERN=URL`: in place of the file's routes, each with a backend of its own."""
    backends, routes = dict(_mapping(tree, "backends", file, "backends")), []
    for pair in value.split(","):
        match = _ROUTE.fullmatch(pair.strip())
        if match is None:
            raise ConfigError(
                f"environment variable {variable}",
                "",
                f"expected pairs like '/api/v1/*=http://users:9000', found {pair.strip()!r}",
            )
        backends.setdefault(match[2], {"urls": [match[2]]})
        routes.append({"match": match[1].strip(), "backend": match[2]})
    tree |= {"backends": backends, "routes": routes}


# --- from the tree to structs --------------------------------------------------------------------


def _convert_all(tree: dict[str, Any], file: str) -> Settings:
    """Parts with names of their own are converted one by one, because msgspec does not say which one is
    wrong."""
    tree = {name: value for name, value in tree.items() if value is not None}
    backends = {
        name: _convert(each, settings.Backend, file, f"backends.{name}")
        for name, each in _mapping(tree, "backends", file, "backends")
    }
    routes = tree.get("routes", [])
    if not isinstance(routes, list):
        raise ConfigError(file, "routes", f"expected a list, found {shown(routes)}")
    pages = {}
    for path, page in _mapping(tree, "pages", file, "pages"):
        where = f"pages.{path}"
        sections = {
            name: _convert(each, settings.PageSection, file, f"{where}.sections.{name}")
            for name, each in _mapping(page, "sections", file, f"{where}.sections")
        }
        bare: dict[str, Any] = {name: value for name, value in page.items() if name != "sections"} | {
            "sections": {}
        }
        pages[path] = msgspec.structs.replace(_convert(bare, settings.Page, file, where), sections=sections)
    rest = {name: value for name, value in tree.items() if name not in ("backends", "routes", "pages")}
    return msgspec.structs.replace(
        _convert(rest, Settings, file, ""),
        backends=backends,
        routes=tuple(
            _convert(each, settings.Route, file, f"routes[{number}]") for number, each in enumerate(routes)
        ),
        pages=pages,
    )


def _mapping(tree: Any, name: str, file: str, path: str) -> Iterator[tuple[str, Any]]:
    if not isinstance(tree, dict):
        raise ConfigError(file, path.rpartition(".")[0], f"expected a mapping, found {shown(tree)}")
    found = tree.get(name) or {}
    if not isinstance(found, dict):
        raise ConfigError(file, path, f"expected a mapping, found {shown(found)}")
    yield from found.items()


def _convert(tree: Any, wanted: type[T], file: str, path: str) -> T:
    _check_names(tree, wanted, file, path)
    try:
        return msgspec.convert(tree, wanted, dec_hook=_duration)
    except UnicodeEncodeError as error:
        raise ConfigError(file, path, f"expected valid Unicode, found {shown(error.object)}") from None
    except msgspec.ValidationError as error:
        # The message may quote a value, so only its end tells the place.
        place = re.search(r" - at `\$\.?([\w.\[\]]*)`\Z", str(error))
        message, inner = (str(error)[: place.start()], place[1]) if place else (str(error), "")
        where = ".".join(each for each in (path, inner) if each)
    struct, found = _at(wanted, tree, inner)
    if missing := re.fullmatch(r"Object missing required field `(.*)`", message):
        raise ConfigError(file, where, f"expected {missing[1]!r}, which is missing")
    if message.startswith("Invalid enum value"):
        choices = ", ".join(map(repr, _choices(struct, inner)))
        raise ConfigError(file, where, f"expected one of {choices}, found {shown(found)}")
    raise ConfigError(file, where, f"{friendly(message, None)}, found {shown(found)}")


def _check_names(tree: Any, struct: type[settings.Section], file: str, path: str) -> None:
    """Done before msgspec sees them: a name can be any text, which could not be found in its message."""
    known = [each for each in struct.__struct_fields__ if each not in _NOT_IN_FILES]
    for name, value in tree.items() if isinstance(tree, dict) else ():
        if name not in struct.__struct_fields__:
            close = get_close_matches(str(name), known, n=1)
            hint = f"did you mean {close[0]!r}?" if close else f"known are {', '.join(known)}"
            raise ConfigError(file, path, f"no such setting {shown(name)}: {hint}")
        if name in _NESTED:
            _check_names(value, _NESTED[name], file, f"{path}.{name}" if path else name)


def _at(struct: type[settings.Section], tree: Any, inner: str) -> tuple[type[settings.Section], Any]:
    """The struct in which `inner` names a field, or that `inner` names, and what the tree has there."""
    found = tree
    for step in re.findall(r"[^.\[\]]+", inner):
        struct = _NESTED.get(step, struct)
        found = found[int(step)] if isinstance(found, list) else found[step]
    return struct, found


def _choices(struct: type[settings.Section], inner: str) -> tuple[str, ...]:
    name = re.sub(r"\[\d+\]", "", inner).rpartition(".")[2]
    hint = get_type_hints(struct)[name]
    while hint and not isinstance(get_args(hint)[0], str):
        hint = get_args(hint)[0]
    choices: tuple[str, ...] = get_args(hint)
    return choices


def _duration(wanted: type[Any], value: Any) -> Any:
    if wanted is not Seconds:
        raise NotImplementedError
    try:
        text = "" if isinstance(value, bool) else str(value)
        return Seconds(duration_ms(text, "it", 1, DURATION_MS_MAX) / 1000)
    except InvalidArgument:
        raise ValueError('expected a duration like "750ms", "2s" or "1m"') from None


# --- what fits together --------------------------------------------------------------------------


def _contradictions(parsed: Settings) -> Iterator[tuple[str, str]]:
    """Path and problem of everything that cannot work."""
    for name, address in (("listen", parsed.listen), ("admin", parsed.admin)):
        try:
            split_address(address)[0].encode("idna")
        except UnicodeError:
            yield name, f"expected a valid host name, found {address!r}"
        except ValueError as error:
            yield name, str(error)
    yield from _wrong_in_store(parsed)
    for number, network in enumerate(parsed.trusted_proxies):
        try:
            network_of(network)
        except ValueError:
            yield f"trusted_proxies[{number}]", f'expected a network like "10.0.0.0/8", found {network!r}'
    if parsed.address_limit is not None:
        try:
            parse_rate({"rate": parsed.address_limit})
        except InvalidArgument as error:
            yield "address_limit", f'expected a limit like "100/second": {error.detail}'
    if parsed.passport_keys:
        try:
            passport.parse_keys(parsed.passport_keys)
        except ValueError as error:
            yield "passport_keys", str(error)
    if parsed.jwt is not None and importlib.util.find_spec("jwt") is None:
        yield "jwt", "needs the package PyJWT; in kvstore's source directory: pip install '.[auth]'"
    if parsed.jwt is not None and "://" in parsed.jwt.keys:
        try:
            origin_of("{}://{}".format(*urlsplit(parsed.jwt.keys)))
        except ValueError:
            yield "jwt.keys", f"expected a file, or an http(s) URL without a user, found {parsed.jwt.keys!r}"
    for name, backend in parsed.backends.items():
        yield from _wrong_in_backend(f"backends.{name}", backend)
    for number, route in enumerate(parsed.routes):
        where = f"routes[{number}]"
        try:
            Pattern(route.match)
        except InvalidArgument as error:
            yield f"{where}.match", error.detail.replace("a pattern must be", "expected a pattern")
        if isinstance(route.streams, int) and route.streams < 1:
            yield f"{where}.streams", f"expected at least 1, found {route.streams}"
        if route.idempotency is not None and (parsed.auth_of(route) == "none" or not parsed.store):
            yield (
                f"{where}.idempotency",
                "expected store, and auth: token or jwt: answers are kept for each caller",
            )
        yield from _wrong_references(where, route.backend, parsed)
        yield from _wrong_auth(f"{where}.auth", parsed.auth_of(route), parsed)
    for path, page in parsed.pages.items():
        yield from _wrong_in_page(f"pages.{path}", path, page, parsed)
    if not parsed.routes and not parsed.pages:
        yield "", "expected routes or pages: there is nothing to serve"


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
    if parsed.store_token is not None and id_of(parsed.store_token) is None:
        yield "store_token", "expected a token like kv_..., as `kvctl user add` prints it"


def _wrong_in_backend(where: str, backend: settings.Backend) -> Iterator[tuple[str, str]]:
    if not backend.urls:
        yield f"{where}.urls", "expected at least one URL"
    for number, url in enumerate(backend.urls):
        try:
            origin_of(url)
        except ValueError as error:
            yield f"{where}.urls[{number}]", str(error)
    if backend.concurrent < 1:
        yield f"{where}.concurrent", f"expected at least 1, found {backend.concurrent}"
    if backend.breaker.failures < 1:
        yield f"{where}.breaker.failures", f"expected at least 1, found {backend.breaker.failures}"


def _wrong_in_page(where: str, path: str, page: settings.Page, parsed: Settings) -> Iterator[tuple[str, str]]:
    if not path.startswith("/") or "*" in path or not _is_pattern(f"GET {path}"):
        yield where, f'expected a path like "/home", found {path!r}'
    if not page.sections:
        yield f"{where}.sections", "expected at least one section"
    yield from _wrong_auth(f"{where}.auth", parsed.auth_of(page), parsed)
    for name, section in page.sections.items():
        if not section.path.startswith("/"):
            yield f"{where}.sections.{name}.path", f'expected a path like "/top", found {section.path!r}'
        yield from _wrong_references(f"{where}.sections.{name}", section.backend, parsed)


def _is_pattern(text: str) -> bool:
    try:
        Pattern(text)
    except InvalidArgument:
        return False
    return True


def _wrong_references(where: str, backend: str, parsed: Settings) -> Iterator[tuple[str, str]]:
    if backend not in parsed.backends:
        known = ", ".join(parsed.backends) or "none"
        yield f"{where}.backend", f"expected the name of a backend, found {backend!r}; there are: {known}"


def _wrong_auth(where: str, auth: settings.Auth, parsed: Settings) -> Iterator[tuple[str, str]]:
    if auth == "jwt" and parsed.jwt is None:
        yield where, "expected 'jwt' with its keys in this file, which is missing"


def origin_of(url: str) -> str:
    """`http://users` as `http://users:80`. Raises: ValueError."""
    problem = f'expected a URL like "http://users:9000", found {url!r}'
    try:
        parts = urlsplit(url)
        port = parts.port
    except ValueError:
        raise ValueError(problem) from None
    if parts.scheme not in ("http", "https") or not parts.hostname or parts.username is not None:
        raise ValueError(problem)
    if parts.path not in ("", "/") or parts.query or parts.fragment:
        raise ValueError(f"{problem}: the path comes from the request")
    host = f"[{parts.hostname}]" if ":" in parts.hostname else parts.hostname
    return f"{parts.scheme}://{host}:{port or (443 if parts.scheme == 'https' else 80)}"
