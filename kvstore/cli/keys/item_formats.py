"""Decides whether the values of an import are text, as kvctl writes them, or base64, as Consul does.

The option `--format` or the input's shape tells it, and never what the values look like: `5432` and `true`
are valid base64."""

from base64 import b64decode
from collections.abc import Callable, Sequence
from typing import Any, Final

from kvstore.cli.failures import Failure
from kvstore.cli.keys.item_lines import ImportedKey, from_fields, has_flags, of_consul, of_kvctl
from kvstore.errors import InvalidArgument

type Reader = Callable[[dict[str, Any]], ImportedKey]

_CHOICE: Final = "give --format kvctl if the values are text, or --format consul if they are base64"


def choose(given: str | None, array: Sequence[Any] | None, from_line: int) -> Reader:
    """Returns the reader for all objects. `array` has the items if the input is an array. Raises Failure if
    that has the shape of Consul's export, but cannot be one."""
    if given is not None:
        return of_consul if given == "consul" else _of_text
    if array is None:
        return _of_line
    for number, item in enumerate(array[from_line - 1 :], from_line):
        if isinstance(item, dict) and has_flags(item) and isinstance(item["value"], str):
            try:
                b64decode(item["value"], validate=True)
            except ValueError:
                problem = f"the input is like Consul's export, but the value of item {number} is not base64"
                raise Failure(f"{problem}; nothing was stored", next_step=_CHOICE) from None
    return from_fields


def _of_line(fields: dict[str, Any]) -> ImportedKey:
    if has_flags(fields):
        raise InvalidArgument(f"it has `flags`: {_CHOICE}")
    return of_kvctl(fields)


def _of_text(fields: dict[str, Any]) -> ImportedKey:
    line = of_kvctl({name: value for name, value in fields.items() if name != "flags"})
    return line._replace(loses_flags=bool(fields.get("flags")))
