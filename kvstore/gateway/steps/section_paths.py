"""Fills `{name}` placeholders in the backend path of a page's section. A page is a response composed of
several backend responses, its sections. The values come from the path of the page's request, and from the
query parameters that the page declares.

Values are percent-encoded. That is not enough in a path, because many servers decode `%2F` before they route.
So a value that could escape its path segment is rejected.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Final
from urllib.parse import quote, unquote_to_bytes

from kvstore.errors import InvalidArgument
from kvstore.rules.patterns import Pattern, is_placeholder

type Values = Mapping[str, list[bytes]]
"""The decoded values of each name that may be filled in. The list is empty if the caller gave none."""

_NAME: Final = re.compile(r"\{([\w-]+(?:\.[\w-]+)*)\}")
_LEAVES_SEGMENT: Final = re.compile(rb"[/\\\x00]|\n\Z|\A\.{0,2}(?:;|\Z)")


class PageParameters:
    """`page_path` is a pattern like `/users/{id}`. `declared` names the page's query parameters."""

    def __init__(self, page_path: str, declared: Iterable[str] = ()) -> None:
        segments = Pattern(page_path).path.split("/")
        self._positions = {each[1:-1]: at for at, each in enumerate(segments) if is_placeholder(each)}
        self.names = frozenset({*self._positions, *declared})

    def of(self, path: str, query: str) -> Values:
        """The values in a request for the page. A name in the path hides the same name in the query."""
        values: dict[str, list[bytes]] = {name: [] for name in self.names}
        for pair in query.removeprefix("?").replace("+", " ").split("&"):
            name, _, value = pair.partition("=")
            values.get(_decoded(name).decode(errors="replace"), []).append(_decoded(value))
        segments = path.split("/")
        return values | {name: [_decoded(segments[at])] for name, at in self._positions.items()}


def placeholders_of(template: str) -> list[str]:
    """The name of each `{word}` that could be filled in."""
    path, _, query = template.partition("?")
    pairs = [each for each in query.split("&") if not _is_graphql(path, each)]
    return [name for part in (*path.split("/"), *pairs) for name in _names_in(part)]


def filled(template: str, values: Values) -> str:
    """Return the template with its placeholders filled. A query parameter whose value is missing is left out.
    Raises: InvalidArgument."""
    path, _, query = template.partition("?")
    pairs = []
    for pair in query.split("&"):
        if _is_graphql(path, pair):
            pairs.append(pair)
        elif all(values[name] for name in _names_in(pair)):
            pairs.append(_substituted(pair, values))
    path, query = "/".join(_segment(each, values) for each in path.split("/")), "&".join(pairs)
    return f"{path}?{query}" if query else path


def _is_graphql(path: str, pair: str) -> bool:
    """In `/graphql?query={me}` the braces select a field, and a caller must not replace them."""
    return pair.startswith("query=") and "graphql" in path.lower()


def _segment(template: str, values: Values) -> str:
    segment = _substituted(template, values)
    names = _names_in(template)
    if names and _LEAVES_SEGMENT.search(_decoded(segment)):
        raise InvalidArgument(
            f"the parameter {names[0]!r} must be one segment of a path: not empty, '.' or '..', and without "
            f"'/', '\\', %00 or a final %0A"
        )
    return segment


def _substituted(template: str, values: Values) -> str:
    def escaped(found: re.Match[str]) -> str:
        given = values[found[1]]
        if len(given) != 1:
            raise InvalidArgument(f"this page needs one query parameter {found[1]!r}, and got {len(given)}")
        return quote(given[0], safe="")

    return _NAME.sub(escaped, template) if _names_in(template) else template


def _names_in(part: str) -> list[str]:
    """Return the placeholder names in `part`. Return none if it also has other braces, as JSON and GraphQL
    do."""
    names = _NAME.findall(part)
    return names if len(names) == part.count("{") else []


def _decoded(text: str) -> bytes:
    return unquote_to_bytes(text.encode("utf-8", "surrogateescape"))
