"""Decides what an unquoted YAML scalar means.

YAML 1.1 reads `NO` as false, `01067` as 567 and `1.10` as 1.1, wherever they appear. We instead read each
scalar by the kind of value that a `Schema` expects at its position, and refuse it if that leaves a doubt.
"""

import json
import math
import re
from collections.abc import Callable, Mapping
from decimal import Decimal
from enum import Enum, auto
from typing import Any, Final, NamedTuple

from msgspec import inspect


class Expected(Enum):
    """The kind of value expected at one position. `true`, `false` and `null` mean the same for every kind."""

    SETTING = auto()
    """A number or a boolean: `yes` is true, and `0100` is a hundred."""
    TEXT = auto()
    """Text, even if it looks like a number or a boolean."""
    ORDERED = auto()
    """A bound: `1.50` is a number, and `no` is text."""
    ANY = auto()
    """A value of any type, so its spelling must tell which."""


class Checked(NamedTuple):
    """A position where unquoted text may be a misspelt value of another type."""

    expected: Expected
    mistake_in: Callable[[str], str | None]
    """Describes what is wrong with a text. Text in quotes is never checked."""


type Schema = Expected | Checked | Mapping[str, Schema]
"""The kinds of value that a file's positions expect. For a YAML mapping, it maps each field to its schema,
and `*` to the schema of all other fields. For a list, it is the schema of the elements."""

_LEADING_ZERO: Final = re.compile(r"[-+]?0[0-9_]+")


class Ambiguous(Exception):
    """A scalar can be read in two ways. The message says how to spell each."""


def schema_of(struct: type) -> Schema:
    """The schema of a file that is converted to a msgspec struct."""
    return _schema_of(inspect.type_info(struct))


def _schema_of(kind: inspect.Type) -> Schema:
    match kind:
        case inspect.StructType(fields=fields):
            return {field.encode_name: _schema_of(field.type) for field in fields}
        case inspect.DictType(value_type=inner):
            return {"*": _schema_of(inner)}
        case inspect.CollectionType(item_type=inner) | inspect.Metadata(type=inner):
            return _schema_of(inner)
        case inspect.UnionType(types=kinds):
            return _schema_of(kinds[0])
        case inspect.StrType() | inspect.LiteralType():
            return Expected.TEXT
        case inspect.AnyType():
            return Expected.ANY
    return Expected.SETTING


def intended_value(text: str, value: float | str, expected: Expected) -> Any:
    """Return the meaning of a scalar that looks like a boolean or a number. YAML 1.1 reads it as `value`.
    Raises `Ambiguous`."""
    if text.lower() in ("true", "false"):
        return value
    # A time like 12:30 is text, although YAML 1.1 reads it as a number to the base 60.
    if expected is Expected.TEXT or ":" in text or (expected is Expected.ORDERED and type(value) is bool):
        return text
    is_disputed = True  # YAML 1.1 and 1.2 read it differently.
    if _LEADING_ZERO.fullmatch(text):
        value = int(text.replace("_", ""))
    elif isinstance(value, str):
        value = float(text)
    else:
        is_disputed = False
    spelling = json.dumps(value) if type(value) is bool else f"{Decimal(str(value)):f}"
    is_plain = not is_disputed and (expected is Expected.ORDERED or text in (spelling, str(value)))
    if is_plain or expected is Expected.SETTING:
        return value
    other = f", or else write {spelling}" if len(spelling) <= 40 and math.isfinite(value) else ""
    raise Ambiguous(f"is ambiguous: put it in quotes if it is text{other}")
