"""Decides what an unquoted YAML scalar means.

YAML 1.1 reads `NO` as false, `01067` as 567 and `1.10` as 1.1, wherever they appear. We instead read each
scalar by the kind of value that a `Schema` expects at its position.
"""

import re
from collections.abc import Mapping
from enum import Enum, auto
from typing import Any, Final

from msgspec import inspect


class Expected(Enum):
    """The kind of value expected at one position. `true`, `false` and `null` mean the same for every kind."""

    SETTING = auto()
    """A number or a boolean: `yes` is true, and `0100` is a hundred."""
    TEXT = auto()
    """Text, even if it looks like a number or a boolean."""
    ANY = auto()
    """Arbitrary data that is passed through."""
    EQUAL = auto()
    """Text, a number or a boolean that is compared for equality."""
    ORDERED = auto()
    """Text or a number that is compared by order."""


Schema = Expected | Mapping[str, "Schema"]
"""The kinds of value that a file's positions expect. For a YAML mapping, it maps each field to its schema,
and `*` to the schema of all other fields. For a list, it is the schema of the elements."""

_LEADING_ZERO: Final = re.compile(r"[-+]?0[0-9_]+")
_THOUSANDS: Final = re.compile(r"-?[1-9][0-9]{0,2}(_[0-9]{3})+")
_CODES: Final = {"NO": "YES", "ON": "OFF"}
"""Words that YAML 1.1 reads as booleans but that are also region codes (Norway, Ontario), each with its
boolean opposite. Such a word is taken for a code, unless the file also uses the opposite."""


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


def intended_value(
    text: str, value: bool | float, expected: Expected, words: frozenset[str], *, is_among_text: bool
) -> tuple[Any, bool]:
    """Return the intended value of `text`, which YAML 1.1 reads as `value`, and whether it needs a warning. A
    warning is needed if the text is ambiguous. It is also needed if the result changes what the file did
    under release 0.2, which followed YAML 1.1.

    `words` holds `YES` and `OFF` if they occur in the file. `is_among_text` is True in a list that has
    strings."""
    is_boolean, has_zero = isinstance(value, bool), _LEADING_ZERO.fullmatch(text) is not None
    if is_boolean and text.lower() in ("true", "false"):
        return value, False
    if expected is Expected.TEXT:
        return text, False
    decimal = int(text.replace("_", "")) if has_zero else value
    if expected is Expected.SETTING:
        return decimal, decimal != value
    if text == str(value) or _THOUSANDS.fullmatch(text):
        return value, False
    is_code = ":" in text or (text in _CODES and _CODES[text] not in words)
    if expected is Expected.ANY:
        return text if is_code or has_zero else value, True
    if expected is Expected.ORDERED:
        return text if is_code or is_boolean else decimal, has_zero or ":" in text
    # Keep `01067` as text: it is surely a postal code or the like, not octal for 567. `07` is the same in
    # octal and decimal and may well mean 7, as for a month, so it stays a number.
    if is_code or is_among_text or decimal != value:
        return text, not (is_boolean and is_among_text)
    return value, True
