"""Decides whether the values of an import are text, as kvctl writes them, or base64, as Consul does."""

from __future__ import annotations

from base64 import b64decode
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import chain, islice
from typing import Any, Final

from kvstore.cli import output
from kvstore.cli.failures import Failure
from kvstore.cli.keys.item_lines import Line, fields_in, from_fields, has_flags, of_consul, of_kvctl
from kvstore.client.batch import BATCH_BYTES_MAX, BATCH_OPS_MAX
from kvstore.errors import InvalidArgument

Items = Iterator[tuple[int, Any]]
"""Numbered lines, or numbered JSON that is decoded already."""
Reader = Callable[[dict[str, Any]], Line]

_CHOICE: Final = "give --format kvctl if the values are text, or --format consul if they are base64"


def choose(given: str | None, unit: str, items: Items, from_line: int) -> tuple[Reader, Items]:
    """Returns the reader for all objects, and all items. Raises Failure if their beginning is ambiguous."""
    if given is not None:
        return of_consul if given == "consul" else _of_text, items
    guess = _Guess(unit, from_line)
    taken = guess.judge(items)
    if guess.obstacle:
        raise Failure(f"{guess.obstacle}; nothing was stored", next_step=_CHOICE)
    return guess.read, chain(taken, guess.rest(items))


class _Guess:
    """Values beside `flags` are base64, and others are text. Files that were joined have both kinds, so each
    kind is judged once, by the objects where it begins."""

    def __init__(self, unit: str, from_line: int) -> None:
        self._unit, self._from_line = unit, from_line
        self._judged: set[bool] = set()
        """The kinds, as results of `has_flags`."""
        self.obstacle = ""
        """Why objects with `flags` are refused."""

    def read(self, fields: dict[str, Any]) -> Line:
        if self.obstacle and has_flags(fields):
            raise InvalidArgument(f"{self.obstacle}: {_CHOICE}")
        return from_fields(fields)

    def rest(self, items: Items) -> Items:
        for number, item in items:
            try:
                fields = fields_in(item)
            except InvalidArgument:  # The import reports it.
                yield number, item
                continue
            if has_flags(fields) not in self._judged and _has_value(fields):
                yield from self.judge(chain([(number, item)], items))
            else:
                yield number, fields

    def judge(self, items: Items) -> list[tuple[int, Any]]:
        """Returns the items that it has taken."""
        taken, objects = _beginning(items)
        for is_flagged in sorted(set(map(has_flags, objects.values())) - self._judged):
            self._judged.add(is_flagged)
            own = {number: each for number, each in objects.items() if has_flags(each) == is_flagged}
            plain = [number for number, each in own.items() if _decoded(each) is None]
            encoded_count = sum(map(_looks_encoded, own.values()))
            if not is_flagged:
                if encoded_count and not plain:
                    output.warn(f"values without `flags` look like base64, but are stored as text: {_CHOICE}")
            elif encoded_count > len(plain):
                continue  # This is plainly Consul's export, so each bad value is refused alone.
            elif plain := [number for number in plain if number >= self._from_line]:
                self.obstacle = (
                    f"the input has `flags`, like Consul's export, but {self._unit} {plain[0]} does not look "
                    "like a key with a base64 value"
                )
            elif not encoded_count and any(each["value"] for each in own.values()):
                output.warn(f"the values may be text, but are decoded because of `flags`: {_CHOICE}")
        return taken


def _beginning(items: Items) -> tuple[list[tuple[int, Any]], dict[int, dict[str, Any]]]:
    """Returns the first items, and by their numbers the objects among them that have a value. It reads about
    as far as the first batch would, so that the lines of a pipe do not wait longer."""
    taken, objects = [], dict[int, dict[str, Any]]()
    keys, bytes_count, is_flagged = set[str](), 0, False
    for number, item in islice(items, BATCH_OPS_MAX):
        taken.append((number, item))
        with suppress(InvalidArgument):  # The import reports it.
            fields = fields_in(item)
            if _has_value(fields):
                objects[number], key = fields, str(fields["key"])
                is_flagged |= has_flags(fields)
                if not is_flagged and (_decoded(fields) is None or key in keys):
                    break
                keys.add(key)
        bytes_count += len(item) if isinstance(item, bytes) else 0
        if bytes_count > BATCH_BYTES_MAX:
            break
    return taken, objects


def _has_value(fields: dict[str, Any]) -> bool:
    return {"key", "value"} <= fields.keys() and isinstance(fields["value"], str | None)


def _of_text(fields: dict[str, Any]) -> Line:
    line = of_kvctl({name: value for name, value in fields.items() if name != "flags"})
    return line._replace(loses_flags=bool(fields.get("flags")))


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
