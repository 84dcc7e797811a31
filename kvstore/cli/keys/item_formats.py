"""Decides whether the values of an import are text, as kvctl writes them, or base64, as Consul does."""

from __future__ import annotations

from base64 import b64decode
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import chain, islice
from typing import Any, Final

from kvstore.cli import output
from kvstore.cli.failures import Failure
from kvstore.cli.keys.item_lines import Line, fields_in, has_flags, of_consul, of_kvctl
from kvstore.client.batch import BATCH_BYTES_MAX, BATCH_OPS_MAX
from kvstore.errors import InvalidArgument

Items = Iterator[tuple[int, Any]]
"""Numbered lines, or numbered JSON that is decoded already."""
Reader = Callable[[dict[str, Any]], Line]

_CHOICE: Final = "give --format kvctl if the values are text, or --format consul if they are base64"


def choose(given: str | None, unit: str, items: Items) -> tuple[Reader, Items]:
    """Returns the reader for all objects, and all items. Raises Failure if their beginning is ambiguous."""
    if given is not None:
        return of_consul if given == "consul" else _of_text, items
    taken, objects = _beginning(items)
    looks_encoded = any(map(_looks_encoded, objects.values()))
    if not any(map(has_flags, objects.values())):
        if looks_encoded and None not in map(_decoded, objects.values()):
            output.warn(f"the values look like base64, but are stored as text: {_CHOICE}")
        return _without_flags, chain(taken, items)
    for number, fields in objects.items():
        if _decoded(fields) is None or not _suits_consul(fields):
            raise Failure(
                f"the input has `flags`, like Consul's export, but {unit} {number} does not look like a key "
                "with a base64 value; nothing was stored",
                next_step=_CHOICE,
            )
    if not looks_encoded and any(each["value"] for each in objects.values()):
        output.warn(f"the values may be text, but are decoded because of `flags`: {_CHOICE}")
    return _with_flags, chain(taken, items)


def _beginning(items: Items) -> tuple[list[tuple[int, Any]], dict[int, dict[str, Any]]]:
    """Returns the first items, and by their numbers the objects among them that have a value. It reads about
    as far as the first batch would, so that the lines of a pipe do not wait longer."""
    taken, objects = [], dict[int, dict[str, Any]]()
    keys, bytes_count, is_flagged = set[str](), 0, False
    for number, item in islice(items, BATCH_OPS_MAX):
        taken.append((number, item))
        with suppress(InvalidArgument):  # The import reports it.
            fields = fields_in(item)
            if {"key", "value"} <= fields.keys() and isinstance(fields["value"], str | None):
                objects[number], key = fields, str(fields["key"])
                is_flagged |= has_flags(fields)
                if _decoded(fields) is None or (key in keys and not is_flagged):
                    break
                keys.add(key)
        bytes_count += len(item) if isinstance(item, bytes) else 0
        if bytes_count > BATCH_BYTES_MAX:
            break
    return taken, objects


def _without_flags(fields: dict[str, Any]) -> Line:
    if has_flags(fields):
        raise InvalidArgument(f"unknown field 'flags', because the input begins without it: {_CHOICE}")
    return of_kvctl(fields)


def _with_flags(fields: dict[str, Any]) -> Line:
    line = of_consul(fields)
    if not _suits_consul(fields):
        raise InvalidArgument(f"expected `flags`, as at the beginning of the input: {_CHOICE}")
    return line


def _of_text(fields: dict[str, Any]) -> Line:
    line = of_kvctl({name: value for name, value in fields.items() if name != "flags"})
    return line._replace(loses_flags=bool(fields.get("flags")))


def _suits_consul(fields: dict[str, Any]) -> bool:
    """Consul's `flags` are optional. But an object without them may also come from a file that was joined."""
    return has_flags(fields) or not fields["value"] or _looks_encoded(fields)


def _looks_encoded(fields: dict[str, Any]) -> bool:
    """Words like `true` and `5432` are valid base64 too, but have no padding and seldom decode to text."""
    if not (decoded := _decoded(fields)):
        return False
    return len(decoded) % 3 > 0 or "".join(decoded.decode(errors="surrogateescape").split()).isprintable()


def _decoded(fields: dict[str, Any]) -> bytes | None:
    """None if the value is not base64, or the object has fields that Consul does not write."""
    try:
        return b64decode(fields["value"] or "", validate=True) if has_flags({"flags": 0} | fields) else None
    except ValueError:
        return None
