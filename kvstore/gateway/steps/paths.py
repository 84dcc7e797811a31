"""Normalizes request paths, so that the gateway authorizes exactly the path that the backend will serve.

Spellings that servers interpret differently are rejected, because they could bypass a route.
"""

import re
from typing import Final
from urllib.parse import quote, urlsplit

from kvstore.base.encoding.api import plain_path
from kvstore.errors import InvalidArgument
from kvstore.rules.patterns import Pattern

_USUAL: Final = re.compile(r"(?:/(?!\.\.?(?:/|$))[A-Za-z0-9._~!$&'()*+,=:@-]+)*/?", re.ASCII)
_ESCAPE: Final = re.compile(r"%(?:([0-9A-Fa-f]{2})|)")
_AMBIGUOUS: Final = frozenset({"2F", "5C", "00"})
_SENT_AS_IT_IS: Final = "/%!$&'()*+,=:@"


def normalize_path(path: str) -> str:
    """Return the path with exactly the percent-escapes that it needs. Raises: InvalidArgument."""
    if path and _USUAL.fullmatch(path):
        return path
    if not path.startswith("/"):
        raise InvalidArgument("the request target must be a path that begins with '/'")
    for character in ("\\", ";"):
        if character in path:
            raise InvalidArgument(f"the path holds {character!r}, which servers read in different ways")
    # Bytes that were not valid UTF-8 are percent-encoded unchanged.
    path = quote(path, safe=_SENT_AS_IT_IS, errors="surrogateescape")
    path = plain_path(_ESCAPE.sub(_checked_escape, path))
    segments = path[1:].split("/")
    if "" in segments[:-1]:
        raise InvalidArgument("the path holds '//', which servers read in different ways")
    if "." in segments or ".." in segments:
        raise InvalidArgument("the path holds a segment '.' or '..': send the path that is meant")
    if path.endswith("%0A"):
        raise InvalidArgument("the path ends with '%0A', which servers read in different ways")
    return path


def why_unmatchable(pattern: Pattern) -> str | None:
    """Explain why no request that the gateway accepts can match the pattern, or return None if one can."""
    if pattern.problem:
        return pattern.problem
    if pattern.method in ("TRACE", "CONNECT"):
        return f"{pattern.text!r:.80} cannot match: the gateway refuses {pattern.method}"
    try:
        normalize_path(pattern.path)
    except InvalidArgument as error:
        return f"{pattern.text!r:.80} cannot match, because the gateway refuses such requests: {error.detail}"
    return None


def base_path_of(url: str) -> str:
    """The normalized path of a backend's URL, without a final slash. Raises: InvalidArgument."""
    return normalize_path(urlsplit(url).path or "/").removesuffix("/")


def host_of(target: str) -> str:
    """The host in an absolute-form request target, or "" if there is none."""
    return target.partition("://")[2].partition("/")[0].partition("?")[0]


def _checked_escape(match: re.Match[str]) -> str:
    if match[1] is None:
        raise InvalidArgument("the path holds a '%' that two hexadecimal digits do not follow")
    digits = match[1].upper()
    if digits in _AMBIGUOUS:
        raise InvalidArgument(f"the path holds '%{digits}', which servers read in different ways")
    return f"%{digits}"
