"""Rewrites response headers that link to the backend's own address.

Backends build links from the `Host` header that the gateway sends, but callers cannot reach that host. A link
without scheme and host leads back to the gateway, under whichever name the caller uses.
"""

import re
from collections.abc import Iterable
from typing import Final

_FIELD: Final = re.compile(rb"(?im)^(?:location|content-location|link|refresh):.*")
_START: Final = rb"(^[a-z-]+:\s*+(?:[0-9]+\s*[;,]\s*(?:url\s*=\s*)?['\"]?)?|<)"
"""Matches the text before a URL: the header's name, the delay of a Refresh, or the `<` of a Link."""
_LINK: Final = re.compile(
    _START + rb"(?:(?P<origin>(?:https?:)?//(?P<host>[^/?#>'\"\s]+))|(?=/(?![/\\])))(?P<path>[^?#>'\"\s]*)",
    re.IGNORECASE,
)
"""Matches a link that begins with a host or with an absolute path, up to the end of that path."""
_COOKIE: Final = re.compile(rb"(?im)^set-cookie:(?![ \t]*__Host-).*")
"""Matches Set-Cookie headers, except those of `__Host-` cookies, which browsers accept only with the path
`/`."""
_COOKIE_PATH: Final = re.compile(rb"(?i)(;[ \t]*path[ \t]*=[ \t]*)(/[^;\s]*)")
_DEFAULT_PORTS: Final = {"http": "80", "https": "443"}


class OwnLinks:
    """`urls` are the URLs of one backend, each as `scheme://host:port`."""

    def __init__(self, urls: Iterable[str]) -> None:
        origins = tuple(urls)
        self._patterns = {scheme: _pattern(origins, scheme) for scheme in _DEFAULT_PORTS}

    def made_relative(self, lines: bytes, scheme: str) -> bytes:
        """Make the backend's links in the header `lines` relative. `scheme` is X-Forwarded-Proto."""
        pattern = self._patterns[scheme]
        return _FIELD.sub(lambda field: pattern.sub(_relative, field[0]), lines)


def moved(lines: bytes, base: bytes, prefix: bytes, host: bytes, scheme: bytes) -> bytes:
    """Turn links to the backend's paths under `base` into the gateway's paths under `prefix`. Each of these
    is empty or a path without a final slash. `host` is the caller's Host if the backend got it, or else
    empty. `scheme` is the caller's."""

    def move(found: re.Match[bytes]) -> bytes:
        origin, path = found["origin"] or b"", found["path"]
        if origin and _plain_host(found["host"]) != _plain_host(host):
            return found[0]
        if not _needs_moving(path, base, prefix):
            return found[0]
        path = prefix + path.removeprefix(base) or b"/"
        if origin and not origin.lower().startswith(scheme + b":"):  # such as a redirect from http to https
            return found[1] + origin + path
        return found[1] + (b"/." + path if path.startswith((b"//", b"/\\")) else path)

    return _FIELD.sub(lambda field: _LINK.sub(move, field[0]), lines)


def moved_cookies(lines: bytes, base: bytes, prefix: bytes) -> bytes:
    """Like `moved`, for the paths of cookies."""

    def move(found: re.Match[bytes]) -> bytes:
        if not _needs_moving(found[2], base, prefix):
            return found[0]
        rest = found[2].removeprefix(base)
        # The path `/` becomes `/app` and not `/app/`, so that the cookie is also sent to `/app` itself.
        return found[1] + ((prefix if rest == b"/" else prefix + rest) or b"/")

    return _COOKIE.sub(lambda field: _COOKIE_PATH.sub(move, field[0]), lines)


def _needs_moving(path: bytes, base: bytes, prefix: bytes) -> bool:
    # A backend that reads X-Forwarded-Prefix has added the prefix itself.
    has_prefix = len(prefix) > len(base) and _is_under(path, prefix)
    return _is_under(path, base) and not has_prefix


def _plain_host(host: bytes) -> bytes:
    return host.lower().removesuffix(b":80").removesuffix(b":443")


def _is_under(path: bytes, start: bytes) -> bool:
    return (path + b"/").startswith(start + b"/")


def _pattern(urls: Iterable[str], forwarded_scheme: str) -> re.Pattern[bytes]:
    """Build a pattern for links to these URLs. It matches only the backend's scheme and the caller's scheme,
    because a redirect from http to https would loop forever if it were made relative."""
    origins = []
    for url in urls:
        scheme, _, authority = url.partition("://")
        host, _, port = authority.rpartition(":")
        port_form = f"(?::{port})?" if port == _DEFAULT_PORTS[scheme] else f":{port}"
        origins.append(f"(?:{scheme}:|{forwarded_scheme}:)?//{re.escape(host)}{port_form}")
    any_origin = "|".join(origins).encode()
    return re.compile(rb"%b(?:%b)(?=[/?#>'\"\s]|$)(/[/\\]?)?" % (_START, any_origin), re.IGNORECASE)


def _relative(found: re.Match[bytes]) -> bytes:
    slashes = found[2] or b"/"
    # Browsers read a path that starts with two slashes as a host name, so put "/." before it.
    return found[1] + (slashes if slashes == b"/" else b"/." + slashes)
