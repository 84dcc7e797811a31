"""Forms of output: `table` for people, `json` and `jsonl` for programs, `raw` for bytes as they are.

Users' text must not control a terminal, so tables and messages spell control characters out. A value that is
printed bare is exact in a pipe; on a terminal it is exact only if the user has asked for `-o raw`.
"""

from __future__ import annotations

import io
import json
import os
import re
import sys
from base64 import b64encode
from collections.abc import Iterable, Mapping, Sequence
from itertools import chain, islice
from typing import Any

import click

FORMS = ("table", "json", "jsonl", "raw")
CELL_WIDTH_MAX = 60
WIDTH_SAMPLE_ROWS = 500
"""A table's columns are as wide as these many first rows need; longer cells later just stick out."""
_BEYOND_ASCII = r"\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff"
"""Controls, what ends a line or turns its direction, and bytes of arguments that are not UTF-8."""
_UNSAFE_IN_CELL = re.compile(rf"[\x00-\x1f{_BEYOND_ASCII}]")
_UNSAFE_IN_TEXT = re.compile(rf"[\x00-\x08\x0b\x0c\x0e-\x1f{_BEYOND_ASCII}]|\r(?!\n)")
_UNSAFE_IN_JSON = re.compile(f"[{_BEYOND_ASCII}]")


def prepare() -> None:
    """Make the standard streams usable, whatever we were started with.

    A closed one fails when it is used, and its number goes to no socket. Text that the terminal's encoding
    lacks is escaped.
    """
    for name, other_way in (("stdin", os.O_WRONLY), ("stdout", os.O_RDONLY), ("stderr", os.O_WRONLY)):
        if getattr(sys, name) is None:
            setattr(sys, name, os.fdopen(os.open(os.devnull, other_way), "r" if name == "stdin" else "w"))
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")


def abandon() -> None:
    """Give stdout up after a failed write, or Python would complain about it at exit."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def is_terminal() -> bool:
    return sys.stdout.isatty()


def has_listener(*, is_quiet: bool) -> bool:
    """Whether a person wants to hear what is not data."""
    return not is_quiet and sys.stderr.isatty()


def hint(text: str, *, is_quiet: bool) -> None:
    """Say something that is not data: on stderr, and only to a person."""
    if has_listener(is_quiet=is_quiet):
        say(text)


def say(text: str) -> None:
    """Write a message on stderr, whoever reads it."""
    click.echo(escaped(text), err=True)


def warn(text: str) -> None:
    say(f"kvctl: warning: {text}")


def escaped(text: str) -> str:
    """Spell out control characters, except for tabs and the ends of lines."""
    return _UNSAFE_IN_TEXT.sub(_spelled, text)


def _spelled(found: re.Match[str]) -> str:
    return ascii(found[0])[1:-1]


def bare(value: bytes, form: str | None, *, is_line: bool = False) -> None:
    """Write a key or value by itself. `form` is the one that the user has asked for, if any. On a terminal a
    newline always follows, so that the prompt starts a line of its own."""
    if not is_terminal():
        click.echo(value, nl=is_line)
    else:
        click.echo(value if form == "raw" else escaped(value.decode("utf-8", "backslashreplace")))


def is_binary(value: bytes) -> bool:
    """Not for a terminal, which would take some of it for commands."""
    try:
        return "\0" in value.decode()
    except UnicodeDecodeError:
        return True


def document(content: Any) -> None:
    click.echo(json_bytes(content, indent=2))


def line(content: Any) -> None:
    click.echo(json_bytes(content))


def json_bytes(content: Any, indent: int | None = None) -> bytes:
    """JSON is UTF-8, whatever the terminal's encoding is."""
    text = json.dumps(content, indent=indent, ensure_ascii=False)
    return _UNSAFE_IN_JSON.sub(lambda found: f"\\u{ord(found[0]):04x}", text).encode()


def named_bytes(name: str, value: bytes) -> dict[str, str]:
    """Return a JSON member: text where the bytes are UTF-8, else base64 under `name_b64`."""
    try:
        return {name: value.decode()}
    except UnicodeDecodeError:
        return {f"{name}_b64": b64encode(value).decode()}


def printable(value: bytes, width_max: int = CELL_WIDTH_MAX) -> str:
    """Return bytes as one table cell: text, control characters escaped, cut with an ellipsis."""
    text = value[: 4 * width_max].decode("utf-8", "backslashreplace")
    if not text.isprintable():
        text = "".join(each if each.isprintable() else ascii(each)[1:-1] for each in text)
    return text if len(text) <= width_max else text[: width_max - 1] + "…"


def cell(value: Any) -> str:
    """Return any value as text for one line."""
    if value is None:
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, list | tuple):
        return ", ".join(cell(each) for each in value) or "-"
    if isinstance(value, Mapping):
        return (
            ", ".join(
                f"{cell(name)}={'none' if each is None else cell(each)}" for name, each in value.items()
            )
            or "-"
        )
    return _UNSAFE_IN_CELL.sub(_spelled, str(value))


def table(headers: Sequence[str], rows: Iterable[Sequence[Any]]) -> None:
    """Write aligned columns, streaming: a million rows need no memory."""
    lines = ([cell(each) for each in row] for row in rows)
    sample = list(islice(lines, WIDTH_SAMPLE_ROWS))
    widths = [max(len(each[at]) for each in [headers, *sample]) for at in range(len(headers))]
    for row in chain([[name.upper() for name in headers]], sample, lines):
        cells = (text.ljust(width) for text, width in zip(row, widths, strict=True))
        click.echo("  ".join(cells).rstrip())


def facts(content: Mapping[str, Any], colors: Mapping[str, str] | None = None) -> None:
    """Write one thing as lines of name and value. `colors` are those of the values, by name."""
    width = max((len(name) for name in content), default=0)
    for name, value in content.items():
        shown = click.style(cell(value), fg=colors[name]) if colors and name in colors else cell(value)
        click.echo(f"{cell(name).replace('_', ' '):<{width}}  {shown}")


def show(form: str, content: Mapping[str, Any]) -> None:
    """Write one document in the form asked for."""
    if form == "table":
        facts(content)
    elif form == "json":
        document(content)
    else:
        line(content)


def show_rows(form: str, name: str, rows: Iterable[Mapping[str, Any]], columns: Sequence[str]) -> None:
    """Write many like things: a table of `columns` (those that any row has), or JSON."""
    if form == "json":
        document({name: list(rows)})
    elif form in ("jsonl", "raw"):
        for row in rows:
            line(row)
    else:
        found = list(rows)
        present = [column for column in columns if any(column in row for row in found)] or list(columns)
        table(
            [column.replace("_", " ") for column in present],
            ([row.get(column) for column in present] for row in found),
        )
