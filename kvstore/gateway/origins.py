"""Matches a request's Origin against the `cors` setting, normalized to the form that browsers send."""

import re
from collections.abc import Collection
from encodings.idna import nameprep
from ipaddress import IPv6Address
from typing import Final

AMBIGUOUS_LETTERS: Final = re.compile("([ßẞς])")
"""Python's codec for host names (IDNA 2003) replaces these letters, which gives the name of another domain.
Browsers and registries keep them."""
_ORIGIN: Final = re.compile(r"(?i)([a-z][a-z0-9+.-]*)://(\*\.)?([\w.-]+|\[[0-9a-f:.]+\])(?::([0-9]{1,5}))?/?")
_DEFAULT_PORTS: Final = {"http": 80, "https": 443}
_SUBDOMAINS: Final = r"(?:[a-z0-9_-]+\.)+"


def origin_pattern(origins: Collection[str]) -> re.Pattern[str]:
    """A pattern that fully matches the allowed values of Origin. Raises: ValueError."""
    return re.compile("|".join(_expression(each) for each in origins if each != "*") or "(?!)")


def _expression(origin: str) -> str:
    problem = f'expected an origin like "https://app.example" or "https://*.example.com", found {origin!r}'
    match = _ORIGIN.fullmatch(origin)
    if match is None or int(match[4] or 0) > 65535:
        raise ValueError(problem)
    scheme, wildcard, host, port = match.groups()
    try:
        scheme, host = scheme.lower(), _short_ipv6(host) if host[0] == "[" else ascii_host(host)
    except ValueError:
        raise ValueError(problem) from None
    if port is not None and int(port) != _DEFAULT_PORTS.get(scheme):
        host += f":{int(port)}"
    return f"{re.escape(scheme)}://{_SUBDOMAINS if wildcard else ''}{re.escape(host)}"


def _short_ipv6(host: str) -> str:
    address = IPv6Address(host[1:-1])
    if (mapped := address.ipv4_mapped) is not None:
        # Python writes an IPv4-mapped address with dots, but browsers use hexadecimal.
        return f"[::ffff:{int(mapped) >> 16:x}:{int(mapped) & 0xFFFF:x}]"
    return f"[{address}]"


def ascii_host(host: str) -> str:
    """The host name as browsers send it: in lower case, and in Punycode. Raises: UnicodeError."""
    labels = []
    for label in host.split("."):
        pieces = AMBIGUOUS_LETTERS.split(label)
        if len(pieces) > 1:
            kept = "".join(each.lower() if at % 2 else nameprep(each) for at, each in enumerate(pieces))
            labels.append(f"xn--{kept.encode('punycode').decode()}")
        else:
            labels.append(label)
    return ".".join(labels).encode("idna").decode().lower()
