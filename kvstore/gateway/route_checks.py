"""Settings that a gateway can start with, but that cannot do what they say. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final
from urllib.parse import urlsplit

from kvstore.config import split_address
from kvstore.gateway.settings import Settings
from kvstore.gateway.steps.paths import flaw_of
from kvstore.patterns import Pattern, is_placeholder

_HOST: Final = re.compile(rb"[\w.:%-]+")
"""A name or an address, and not the rest of a template like `${HOST}`."""


def flaws_in(settings: Settings) -> Iterator[tuple[str, str]]:
    """The path and the problem of each, in settings that are well-formed."""
    yield from _in_routes(settings)
    (host, port), (admin_host, admin_port) = split_address(settings.listen), split_address(settings.admin)
    if port == admin_port and (host == admin_host or "0.0.0.0" in (host, admin_host)):
        yield "admin", f"expected another port than that of listen, found {settings.admin!r}"
    for name, backend in settings.backends.items():
        if not name.isprintable():
            yield "backends", f"expected names without invisible characters, found {name!r}"
        for number, url in enumerate(backend.urls):
            if not _is_reachable(url):
                yield f"backends.{name}.urls[{number}]", f"expected a valid host and port, found {url!r}"
    for path, page in settings.pages.items():
        for name, section in page.sections.items():
            where = f"pages.{path}.sections.{name}.path"
            if not _is_sendable(section.path):
                yield where, f"expected a path with blanks written as %20, found {section.path!r}"
            elif any(map(is_placeholder, section.path.partition("?")[0].split("/"))):
                yield where, f"{section.path!r} is sent literally: a section has no parameters"
    keys = "" if settings.jwt is None else settings.jwt.keys
    if "://" in keys and not (_is_reachable(keys) and _is_sendable(keys)):
        yield "jwt.keys", f"expected a URL with a valid host and port, and without blanks, found {keys!r}"
    if settings.jwt is not None and not settings.jwt.algorithms:
        yield "jwt.algorithms", "expected at least one algorithm"


def _in_routes(settings: Settings) -> Iterator[tuple[str, str]]:
    # Pages are tried before routes.
    places = [(f"pages.{path}", f"GET {path}") for path in settings.pages]
    places += [(f"routes[{number}].match", route.match) for number, route in enumerate(settings.routes)]
    earlier: list[Pattern] = []
    for where, text in places:
        pattern = Pattern(text)
        if flaw := flaw_of(pattern):
            yield where, flaw
        elif pattern.is_hidden_by(earlier):
            first = next((repr(each.text) for each in earlier if pattern.is_hidden_by([each])), "others")
            problem = f"{pattern.text!r} is never taken, because its requests go to {first}"
            yield where, f"{problem}: pages are tried first, then routes in their order"
        earlier.append(pattern)


def _is_reachable(url: str) -> bool:
    parts = urlsplit(url)
    try:
        host = (parts.hostname or "").encode("idna")
    except UnicodeError:
        return False
    return parts.port != 0 and _is_sendable(parts.netloc) and _HOST.fullmatch(host) is not None


def _is_sendable(text: str) -> bool:
    return text.isprintable() and " " not in text
