"""Splits a line into words as a POSIX shell does. `shlex` takes quadratic time for a long word."""

import re
from collections.abc import Iterator
from typing import NamedTuple

_PIECE = re.compile(
    r"""
      (?P<space>[ \t\r\n]++|\Z)
    | (?P<plain>[^ \t\r\n'"\\]++)
    | \\(?P<escaped>.|\Z)
    | '(?P<single>[^']*+)(?P<single_end>'|\Z)
    | "(?P<double>(?:[^"\\]++|\\.?)*+)(?P<double_end>"|\Z)
    """,
    re.DOTALL | re.VERBOSE,
)
_ESCAPED_IN_QUOTES = re.compile(r'\\(["\\])')


class Word(NamedTuple):
    text: str
    """The word with its quotes and escapes resolved."""
    typed: str
    lacks: str
    """The error if the line ends inside this word, like "no closing quotation". Otherwise empty."""


def split(line: str) -> Iterator[Word]:
    parts: list[str] = []
    start, lacks = 0, ""
    for piece in _PIECE.finditer(line):
        if piece["space"] is not None:
            if parts:
                yield Word("".join(parts), line[start : piece.start()], lacks)
            parts, start = [], piece.end()
        elif piece["double"] is not None:
            parts.append(_ESCAPED_IN_QUOTES.sub(r"\1", piece["double"]))
        else:
            parts.append(piece["plain"] or piece["escaped"] or piece["single"] or "")
        if "" in (piece["single_end"], piece["double_end"]):
            lacks = "no closing quotation"
        elif piece["escaped"] == "":
            lacks = "no escaped character"
