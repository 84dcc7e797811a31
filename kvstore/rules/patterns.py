"""Endpoint patterns, as used by policies, gateway tokens and routes: `POST /api/*`, `/users/{id}/orders`.

A pattern is an optional method and a path. `{name}` and `*` match one segment. A final `*` matches zero or
more segments: `/users/*` covers `/users` and `/users/7/orders`, but not `/users2`. A trailing slash is
ignored, and `GET` also covers `HEAD`.

Patterns and requests are compared in a canonical form, which reads a path the way web frameworks do.
"""

import re
from binascii import a2b_qp
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

from kvstore.errors import InvalidArgument

PATTERN_CHARS_MAX: Final = 1024
METHODS: Final = frozenset(
    """GET HEAD POST PUT PATCH DELETE OPTIONS QUERY TRACE CONNECT
    ACL BIND CHECKIN CHECKOUT COPY LABEL LINK LOCK MERGE MKACTIVITY MKCALENDAR MKCOL MKREDIRECTREF MKWORKSPACE
    MOVE ORDERPATCH PROPFIND PROPPATCH REBIND REPORT SEARCH UNBIND UNCHECKOUT UNLINK UNLOCK UPDATE
    UPDATEREDIRECTREF BAN NOTIFY PURGE SOURCE SUBSCRIBE UNSUBSCRIBE""".split()  # noqa: SIM905
)
"""The methods of HTTP and WebDAV, and unregistered methods that caches and servers commonly support."""

_PATTERN: Final = re.compile(r"(?:(?P<method>[A-Za-z]+)\s+)?(?P<path>/\S*|\*)", re.ASCII)
_PLACEHOLDER: Final = re.compile(r"\{[\w-]+(?:\.[\w-]+)*\}")
_FOREIGN_SYNTAX: Final = re.compile(r"^:|[{}<>\[\]\\^|]|\.\+|.\$$")
"""Matches the parameter and regex syntax of other routers: `:id`, `<int:id>`, `{rest...}`, `[0-9]+`, `a$`."""
_ENDPOINT: Final = re.compile(r"(?:([A-Za-z-]+) +)?(/.*)", re.DOTALL)
_REQUEST: Final = re.compile(r"(?:[^ /]+ )?/|(?i:OPTIONS) \*$")
_CANONICAL: Final = re.compile(r"(?:[A-Z]+ )?/[!-$&->@-~]*")
_KEPT_ESCAPES: Final = (b"%25", b"%2F", b"%2f", b"%3F", b"%3f")
_STRAY_PERCENT: Final = re.compile(r"%(?![0-9A-Fa-f]{2})")
_SLASHES: Final = re.compile(r"//+")
_ANY: Final = "?"
"""Represents a wildcard method or segment internally. A canonical pattern never contains this character."""


class Pattern:
    __slots__ = ("_shape", "is_open_ended", "method", "path", "prefix", "text")

    def __init__(self, text: Any, where: str = "a pattern", *, is_caseless: bool = False) -> None:
        """Parses a pattern; `where` names it in errors. A pattern that is well-formed but can never match
        (see `problem`) is accepted, because it may already be stored. With `is_caseless`, it is for endpoints
        that come from `caseless`."""
        match = _PATTERN.fullmatch(text.strip()) if isinstance(text, str) else None
        if match is None or len(text) > PATTERN_CHARS_MAX or "//" in text:
            raise InvalidArgument(f'{where} must be like "POST /api/*" or "/api/*", got {text!r:.80}')
        self.method = method = (match["method"] or "").upper()
        """Empty if the pattern covers all methods."""
        self.path = path = "/" + match["path"].strip("/")
        written = path.split("/")[1:] if path != "/" else []
        if any("*" in each and each != "*" for each in written):
            raise InvalidArgument(f"{where}: '*' stands for a whole segment of the path, got {text!r:.80}")
        if any(character in path for character in "?#"):
            raise InvalidArgument(f"{where} must be a path without '?' and '#', got {text!r:.80}")
        self.text = f"{method} {path}".strip()
        """The spelling that is stored and shown."""
        self.is_open_ended = path.endswith("/*")
        self._shape = "".join(
            f"/{_ANY if each == '*' or is_placeholder(each) else _decoded(each)}"
            for each in (written[:-1] if self.is_open_ended else written)
        )
        """The canonical path, with `_ANY` for each wildcard. It is a plain string and not a regular
        expression, because a node may hold 64 MiB of patterns. Regular expressions would take 25 times as
        much memory, and minutes to compile."""
        if is_caseless:
            self._shape = caseless(self._shape)
        self.prefix = self._shape.partition(_ANY)[0]
        """The common prefix of all canonical paths that the pattern covers."""

    def covers(self, endpoint: str) -> bool:
        """Whether the pattern matches an endpoint like `POST /api/x`, which must come from `canonical`."""
        if self.prefix not in endpoint:
            return False
        method, path = "", endpoint
        if endpoint and endpoint[0] != "/":
            method, space, path = endpoint.partition(" ")
            if not space or not method or "/" in method:
                return False
        if self.method and method != self.method and (method != "HEAD" or self.method != "GET"):
            return False
        if not path.startswith(self.prefix):
            return False
        at = len(self.prefix)
        if at < len(self._shape):
            for literal in self._shape[at + 1 :].split(_ANY):
                end = path.find("/", at)
                end = len(path) if end < 0 else end
                if end == at or not path.startswith(literal, end):
                    return False
                at = end + len(literal)
        if at == len(path):
            return True
        return path[at] == "/" if self.is_open_ended else path[at : at + 3] in ("/", "/\n")

    @property
    def _segments(self) -> list[str]:
        return self._shape.split("/")[1:]

    @property
    def problem(self) -> str | None:
        """A sentence that explains why the pattern cannot match the intended requests. None if it can."""
        reason = next(self._problems(), None)
        return reason and f"{self.text!r:.80} cannot match: {reason}"

    def _problems(self) -> Iterator[str]:
        if self.method and self.method not in METHODS:
            yield f"{self.method:.20} is not an HTTP method; write one like GET or POST, or none for all"
        if not self.path.isprintable():
            yield "it contains an invisible character"
        if "." in self._segments or ".." in self._segments:
            yield "clients remove the segments '.' and '..' from a path"
        if ",/" in self.path:
            yield "a comma does not separate patterns; give each by itself, or write %2C for the character"
        for each in self.path.split("/"):
            if _FOREIGN_SYNTAX.search(each) and not is_placeholder(each):
                yield (
                    f"{each!r:.40} is taken literally; write {{name}} or * for one whole segment, * at the "
                    f"end for the rest of the path, and an escape like %3A for the character itself"
                )

    def is_hidden_by(self, earlier: Sequence[Pattern]) -> bool:
        """Whether the earlier patterns together cover everything that this one covers."""
        path = self._shape
        example, start = f"{self.method or _ANY} {path}", f"{path}/"
        earlier = [each for each in earlier if start.startswith(each.prefix)]
        # Try this pattern's path with extra segments, up to one more than the longest earlier pattern has.
        depth = max((len(each._segments) for each in earlier), default=0) + 1 if self.is_open_ended else 0
        return all(
            any(each.covers(example + f"/{_ANY}" * more) for each in earlier) for more in range(depth + 1)
        )


def is_placeholder(segment: str) -> bool:
    return _PLACEHOLDER.fullmatch(segment) is not None


def problems_of(texts: Iterable[str]) -> list[str]:
    """The `problem` of each pattern that has one. The patterns must be syntactically valid."""
    return [problem for text in texts if (problem := Pattern(text).problem)]


# --- the canonical form of requests --------------------------------------------------------------


def canonical(endpoint: str) -> str:
    """Turns `get //caf%C3%A9?x=1` into `GET /café`. Text that is not a path only loses its query string."""
    if "//" not in endpoint and _CANONICAL.fullmatch(endpoint):
        return endpoint
    endpoint = endpoint.partition("?")[0]
    match = _ENDPOINT.fullmatch(endpoint)
    if match is None:
        return endpoint
    path = canonical_path(match[2])
    return f"{match[1].upper()} {path}" if match[1] else path


def is_request(endpoint: str) -> bool:
    """Whether a canonical endpoint has a path, which a pattern could cover, or is `OPTIONS *`."""
    return _REQUEST.match(endpoint) is not None


def canonical_path(path: str) -> str:
    """Normalizes a raw request path, and decodes all escapes except `%25`, `%2F` and `%3F`.

    Repeated slashes are merged, because Flask serves `//login` as `/login`. Trailing line feeds are dropped,
    because routers whose regular expressions end with `$` serve `/login%0A` as `/login`. A last segment of
    only line feeds keeps one: routers serve `/users/%0A` as either `/users/` or `/users/{id}`, so both
    patterns must cover it."""
    decoded = _decoded(path)
    kept = decoded.rstrip("\n")
    if kept != decoded and kept.endswith("/"):
        kept += "\n"
    return _SLASHES.sub("/", kept)


def caseless(endpoint: str) -> str:
    """Folds the case of the path in a canonical endpoint. Express and ASP.NET serve `/Login` as `/login`."""
    method, slash, path = endpoint.partition("/")
    # Routers that compare in upper case also take a dotless i for an i.
    return method + slash + (path.lower() if path.isascii() else path.upper().casefold())


def escaped(path: str) -> str:
    """Escapes a path that a server has already decoded, so that `canonical` neither decodes it again nor cuts
    it at a `?`."""
    return path.replace("%", "%25").replace("?", "%3F")


def _decoded(text: str) -> str:
    if "%" not in text and text.isascii():
        return text
    raw = text.encode("utf-8", "surrogatepass")
    if _STRAY_PERCENT.search(text):
        raw = raw.replace(b"%", b"%25")  # a stray percent sign shows that the text is already decoded
    else:
        # Quoted-printable has the same escapes, with `=` for `%`, and its decoder is many times faster than
        # `unquote`. That matters because a node decodes all endpoints of a request on its event loop.
        raw = raw.replace(b"=", b"=3D")
        for escape in _KEPT_ESCAPES:
            raw = raw.replace(escape, b"=25" + escape[1:].upper())
        raw = a2b_qp(raw.replace(b"%", b"="))
    return raw.decode("utf-8", "replace")
