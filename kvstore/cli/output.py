"""Output formats: `table` for people, `json` and `jsonl` for programs, `raw` for unchanged bytes.

Stored text must not be able to control a terminal, so tables and messages escape control characters. A value
printed on its own, as by `get`, is unchanged in a pipe; on a terminal it is escaped unless `-o raw` is given.
"""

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
"""Column widths are computed from the first rows only. A longer cell in a later row sticks out."""
_BEYOND_ASCII = r"\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff"
"""Unsafe characters above printable ASCII: controls, line separators, bidirectional overrides, surrogates."""
_UNSAFE_IN_CELL = re.compile(rf"[\x00-\x1f{_BEYOND_ASCII}]")
_UNSAFE_IN_TEXT = re.compile(rf"[\x00-\x08\x0b\x0c\x0e-\x1f{_BEYOND_ASCII}]|\r(?!\n)")
_UNSAFE_IN_JSON = re.compile(f"[{_BEYOND_ASCII}]")


def prepare() -> None:
    """Makes the standard streams safe to use.

    A closed stream is reopened on /dev/null, so that no socket gets its descriptor. stdin is then opened for
    writing and stdout for reading, so that using them still fails. Characters that stdout's encoding lacks
    are escaped.

    stdout is buffered even with PYTHONUNBUFFERED. An unbuffered write may write only a part, on a full disk
    or after a signal, and says so only by its result. `click.echo` flushes anyway."""
    for name, other_way in (("stdin", os.O_WRONLY), ("stdout", os.O_RDONLY), ("stderr", os.O_WRONLY)):
        if getattr(sys, name) is None:
            setattr(sys, name, os.fdopen(os.open(os.devnull, other_way), "r" if name == "stdin" else "w"))
    if isinstance(sys.stdout, io.TextIOWrapper):
        if isinstance(sys.stdout.buffer, io.RawIOBase):
            encoding = sys.stdout.encoding
            sys.stdout = io.TextIOWrapper(
                io.BufferedWriter(sys.stdout.detach()), encoding, line_buffering=True
            )
        sys.stdout.reconfigure(errors="backslashreplace")


def abandon() -> None:
    """Redirects stdout to /dev/null after a failed write, so that the flush at exit does not fail too."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def is_terminal() -> bool:
    return sys.stdout.isatty()


def is_interactive(*, is_quiet: bool) -> bool:
    """Whether to show hints and progress: stderr is a terminal, and --quiet was not given."""
    return not is_quiet and sys.stderr.isatty()


def hint(text: str, *, is_quiet: bool) -> None:
    """Writes a message on stderr, unless stderr is not a terminal or --quiet was given."""
    if is_interactive(is_quiet=is_quiet):
        say(text)


def say(text: str, level: str = "INFO") -> None:
    """Writes a message on stderr, even with --quiet or into a pipe."""
    click.echo(for_stderr(text, level), err=True)


def warn(text: str) -> None:
    say(f"kvctl: warning: {text}", "WARNING")


def for_stderr(text: str, level: str) -> str:
    """Escapes a message. Under systemd it also marks the level for the journal. The module `systemd` is
    imported only in that case."""
    if not os.environ.get("JOURNAL_STREAM"):
        return escaped(text)
    from kvstore.base.runtime.systemd import with_priority

    return with_priority(escaped(text), level)


def escaped(text: str) -> str:
    """Escapes control characters, except tabs and line endings."""
    return _UNSAFE_IN_TEXT.sub(_escape_sequence, text)


def _escape_sequence(found: re.Match[str]) -> str:
    return ascii(found[0])[1:-1]


def bare(value: bytes, form: str | None, *, is_line: bool = False) -> None:
    """Writes a key or value on its own. `form` is the value of -o, if given.

    In a pipe, a newline follows only with `is_line`. On a terminal one always follows, so that the prompt
    starts on a new line."""
    if not is_terminal():
        click.echo(value, nl=is_line)
    else:
        click.echo(value if form == "raw" else escaped(value.decode("utf-8", "backslashreplace")))


def is_binary(value: bytes) -> bool:
    """Whether the value is not UTF-8 or contains a NUL byte."""
    try:
        return "\0" in value.decode()
    except UnicodeDecodeError:
        return True


def document(content: Any) -> None:
    click.echo(json_bytes(content, indent=2))


def line(content: Any) -> None:
    click.echo(json_bytes(content))


def json_bytes(content: Any, indent: int | None = None) -> bytes:
    """Encodes JSON as UTF-8, regardless of the terminal's encoding."""
    text = json.dumps(content, indent=indent, ensure_ascii=False)
    return _UNSAFE_IN_JSON.sub(lambda found: f"\\u{ord(found[0]):04x}", text).encode()


def named_bytes(name: str, value: bytes) -> dict[str, str]:
    """Returns a JSON field: `name` with text if the bytes are UTF-8, else `name_b64` with base64."""
    try:
        return {name: value.decode()}
    except UnicodeDecodeError:
        return {f"{name}_b64": b64encode(value).decode()}


def printable(value: bytes, width_max: int = CELL_WIDTH_MAX) -> str:
    """Returns bytes as one table cell, with control characters escaped and cut to `width_max`."""
    text = value[: 4 * width_max].decode("utf-8", "backslashreplace")
    if not text.isprintable():
        text = "".join(each if each.isprintable() else ascii(each)[1:-1] for each in text)
    return text if len(text) <= width_max else text[: width_max - 1] + "…"


def cell(value: Any) -> str:
    """Formats any value as one line of text."""
    if value is None:
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, list | tuple):
        return ", ".join(cell(each) for each in value) or "-"
    if isinstance(value, Mapping):
        pairs = (f"{cell(name)}={'none' if each is None else cell(each)}" for name, each in value.items())
        return ", ".join(pairs) or "-"
    return _UNSAFE_IN_CELL.sub(_escape_sequence, str(value))


def table(headers: Sequence[str], rows: Iterable[Sequence[Any]]) -> None:
    """Writes aligned columns. Rows are streamed, so memory does not grow with their number."""
    lines = ([cell(each) for each in row] for row in rows)
    sample = list(islice(lines, WIDTH_SAMPLE_ROWS))
    widths = [max(len(each[at]) for each in [headers, *sample]) for at in range(len(headers))]
    for row in chain([[name.upper() for name in headers]], sample, lines):
        cells = (text.ljust(width) for text, width in zip(row, widths, strict=True))
        click.echo("  ".join(cells).rstrip())


def facts(content: Mapping[str, Any], colors: Mapping[str, str] | None = None) -> None:
    """Writes one line of name and value for each field. `colors` maps names to the colour of their value."""
    width = max((len(name) for name in content), default=0)
    for name, value in content.items():
        shown = click.style(cell(value), fg=colors[name]) if colors and name in colors else cell(value)
        click.echo(f"{cell(name).replace('_', ' '):<{width}}  {shown}")


def show(form: str, content: Mapping[str, Any]) -> None:
    """Writes one object in the given output format."""
    if form == "table":
        facts(content)
    elif form == "json":
        document(content)
    else:
        line(content)


def show_rows(form: str, name: str, rows: Iterable[Mapping[str, Any]], columns: Sequence[str]) -> None:
    """Writes a list of objects as JSON, or as a table of those `columns` that occur in the rows."""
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
