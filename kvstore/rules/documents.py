"""Validation shared by the documents that people write: policies, experiments and cache definitions.

Every error is an `InvalidArgument` whose message begins with the name of the invalid field and describes the
expected value. The error's `field` holds that name too.
"""

import math
import re
import reprlib
from collections.abc import Mapping
from difflib import get_close_matches
from typing import Any, Final, NoReturn

from kvstore.errors import InvalidArgument
from kvstore.types import plain_text

NAME_CHARS_MAX: Final = 64
_NAME: Final = re.compile(rf"[A-Za-z0-9][A-Za-z0-9._-]{{0,{NAME_CHARS_MAX - 1}}}", re.ASCII)
_FIELD_CHARS_MAX: Final = 400
_CONTAINERS: Final = frozenset({dict, list, tuple})
_SHORT: Final = reprlib.Repr()
_SHORT.maxlevel, _SHORT.maxstring, _SHORT.maxother = 3, 160, 160


def refuse(field: str, expected: str, found: Any) -> NoReturn:
    raise field_error(field, f" must be {expected}, got {shown(found)}")


def field_error(field: str, problem: str) -> InvalidArgument:
    """The field name comes from the user, so it is truncated and its control characters are escaped."""
    field = field[:_FIELD_CHARS_MAX]
    printable = "".join(each if each.isprintable() else ascii(each)[1:-1] for each in field)
    return InvalidArgument(printable + problem, field=printable)


def check_name(name: Any, field: str = "name") -> str:
    """Validates the name of a document, which must be safe to use in headers, keys and metric labels."""
    if isinstance(name, str) and _NAME.fullmatch(name):
        return plain_text(name)
    raise InvalidArgument(
        "a name must have 1 to 64 letters, digits, '.', '_' or '-' and begin with a letter or digit, "
        f"got {shown(name)}",
        field=field,
    )


def check_fields(given: Mapping[Any, Any], at: str, known: tuple[str, ...]) -> None:
    """Rejects fields that are not `known`. `at` is put before the field name in the error."""
    for name in given:
        if name not in known:
            close = get_close_matches(str(name)[:80], known, n=1)
            hint = f"did you mean {close[0]}?" if close else f"known are {', '.join(known)}"
            raise field_error(f"{at}{name}", f": no such field: {hint}")


def share_of(given: Any) -> float:
    """Parses a fraction given as 0.2 or as "20%". Returns NaN for anything else."""
    try:
        if isinstance(given, str) and given.strip().endswith("%"):
            return float(given.strip()[:-1]) / 100
        return math.nan if isinstance(given, bool) else float(given)
    except TypeError, ValueError, OverflowError:
        return math.nan


def shown(value: Any) -> str:
    """Formats a value for an error message in at most 80 characters, however large or deeply nested it is."""
    return "nothing" if value is None else _SHORT.repr(value)[:80]


def depth_of(document: Any) -> int:
    """The number of nested levels of lists and mappings in the document."""
    depth, level = 0, [document]
    while containers := [each for each in level if type(each) in _CONTAINERS]:
        depth += 1
        level = [inner for each in containers for inner in (each.values() if type(each) is dict else each)]
    return depth
