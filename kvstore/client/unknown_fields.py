"""Carries the stored fields that a class does not have into an updated value, byte for byte.

They stay with their object. Where it is unclear which new object continues an old one they are dropped,
because a field like `is_admin` must not pass to another object. `docs/guides/typed.md` has the rule.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Hashable, Iterator
from operator import attrgetter
from typing import Final, NamedTuple

import msgspec

_IDS: Final = ("id", "_id", "Id", "ID")
_NO_ID: Final = (None, b"null", b'""')
_NAMING: Final = re.compile(r"(?i:.*name|(.*_)?(id|uid|uuid|key))|.*[a-z](Id|ID)")
"""Matches the fields that usually say which thing an object stands for."""


class Node(NamedTuple):
    """A Python value with its JSON. Later changes of the value do not change the node."""

    value: object
    kind: type | None
    """The class, if the value is a model."""
    text: bytes
    fields: dict[str, Node]
    items: list[Node]
    """Empty for an array without objects, which can have no unknown fields."""
    is_mapping: bool = False
    """The value is a `dict[K, V]`, whose keys are data and identify nothing."""
    with_defaults: dict[str, Node] | None = None
    """All fields of a dataclass whose JSON leaves some out."""

    @property
    def all_fields(self) -> dict[str, Node]:
        return self.with_defaults or self.fields

    def content(self) -> Hashable:
        """Is equal for equal values, whether or not their JSON has the defaults."""
        fields = tuple((name, each.content()) for name, each in self.all_fields.items())
        return fields or tuple(map(Node.content, self.items)) or self.text

    @property
    def is_object(self) -> bool:
        return self.text.startswith(b"{")

    def address(self) -> int | None:
        """Identify the Python object, which stays the same if it is modified in place."""
        return id(self.value) if self.value is not None and (self.is_object or self.items) else None

    def own_id(self) -> Hashable:
        return next(((self.kind, found) for found in self.ids().values()), None)

    def written_id(self) -> Hashable:
        """An id that is only the default of its class does not tell the items of a list apart."""
        return self._replace(with_defaults=None).own_id()

    def label(self) -> Hashable:
        """An empty `id`, or that of a mapping, is no identity. It still helps to find an item in a list."""
        found = next((self.field(name) for name in _IDS if name in self.fields), b"null")
        return None if found == b"null" else (self.kind, found)

    def ids(self) -> dict[str, Hashable]:
        names = () if self.is_mapping else _IDS
        return {name: found for name in names if (found := self.field(name)) not in _NO_ID}

    def field(self, name: str) -> Hashable:
        return self.all_fields[name].content() if name in self.all_fields else None

    def first_field(self) -> Hashable:
        return next(((name, self.field(name)) for name in self.fields), None)

    def walk(self) -> Iterator[Node]:
        yield self
        for each in (*self.fields.values(), *self.items):
            yield from each.walk()


class Merge:
    def __init__(self, old: Node) -> None:
        self._old = old
        self._old_addresses = {each.address() for each in old.walk()} - {None}

    def into(self, new: Node, stored: bytes) -> bytes:
        """Return the JSON of `new` with the fields that `stored` has and the old value lacks."""
        return self._merged(stored, self._old, new)

    def _merged(self, stored: bytes, old: Node, new: Node) -> bytes:
        has_moved_here = new.value is not old.value and new.address() in self._old_addresses
        if stored == old.text or has_moved_here or not _has_same_identity(stored, old, new):
            return new.text
        if stored.startswith(b"{") and old.is_object and new.is_object:
            after = {name: each.text for name, each in new.fields.items()}
            for name, text in fields_of(stored).items():
                if name not in old.fields:
                    after.setdefault(name, text)
                elif name in after:
                    after[name] = self._merged(text, old.fields[name], new.fields[name])
            return msgspec.json.encode({name: msgspec.Raw(text) for name, text in after.items()})
        if stored.startswith(b"[") and new.items and len(given := items_of(stored)) == len(old.items):
            given = _in_order_of([each.text for each in old.items], given)
            texts = [each.text for each in new.items]
            ambiguous = _ambiguous(given, old.items, new.items)
            for at, origin in _origins(old.items, new.items).items():
                if origin not in ambiguous or _is_same_object(old.items[origin], new.items[at]):
                    texts[at] = self._merged(given[origin], old.items[origin], new.items[at])
            return b"[%b]" % b",".join(texts)
        return new.text


def _has_same_identity(stored: bytes, old: Node, new: Node) -> bool:
    if (old.kind, old.own_id()) == (new.kind, new.own_id()):
        return True
    if old.address() is None or new.value is not old.value or not stored.startswith(b"{"):
        return False
    # The object may have got its first id. One that was not stored is only the default of its class.
    return all(new.field(name) == old.field(name) for name in old.ids().keys() & fields_of(stored))


def fields_of(text: bytes) -> dict[str, bytes]:
    return {name: bytes(raw) for name, raw in msgspec.json.decode(text, type=dict[str, msgspec.Raw]).items()}


def items_of(text: bytes) -> list[bytes]:
    return list(map(bytes, msgspec.json.decode(text, type=list[msgspec.Raw])))


def _origins(old: list[Node], new: list[Node]) -> dict[int, int]:
    """Map the index of each new item that continues an old one to the old item's index."""
    origins: dict[int, int] = {}

    def pairs(mark: Callable[[Node], Hashable]) -> dict[int, int]:
        before, after = _unique(old, mark, {*origins.values()}), _unique(new, mark, {*origins})
        return {at: before[found] for found, at in after.items() if found in before}

    origins |= pairs(Node.address)
    origins |= pairs(Node.written_id)
    origins |= {at: origin for at, origin in pairs(Node.content).items() if new[at].text == old[origin].text}
    # Matching the copies that spell out their defaults must not make a shared default id look unique.
    labelled = pairs(Node.label)
    origins |= pairs(Node.content)
    origins |= labelled.items() & pairs(Node.label).items()
    if len(new) < len(old) or any(at != origin for at, origin in origins.items()):
        return origins
    # Nothing has moved, so each remaining item is either an edited copy or a replacement.
    is_unchanged = all(one.content() == other.content() for one, other in zip(old, new, strict=False))
    before, after = (_unique(side, Node.first_field, set()) for side in (old, new))
    last_kept = max(origins, default=-1)
    for at, (one, other) in enumerate(zip(old, new, strict=False)):
        changed = [name for name in one.fields | other.fields if one.field(name) != other.field(name)]
        has_same_key = before.get(one.first_field()) == after.get(one.first_field()) == at
        # Removing an item and appending another would have moved the items behind it.
        is_reset = at < last_kept and other.fields.keys().isdisjoint(changed)
        is_edit = has_same_key or is_reset
        is_renamed = not one.is_mapping and any(map(_NAMING.fullmatch, changed))
        if is_unchanged or not one.is_object or (is_edit and not is_renamed):
            origins[at] = at
    return origins


def _ambiguous(stored: list[bytes], old: list[Node], new: list[Node]) -> set[int]:
    """Return the indexes of the old items that are equal but stored differently, unless they have all kept
    their places. A copy of one could as well be a copy of another."""
    equals: dict[Hashable, list[int]] = {}
    for at, each in enumerate(old):
        equals.setdefault(each.content(), []).append(at)

    def are_in_place(places: list[int]) -> bool:
        mark = Node.content if len({old[at].text for at in places}) == 1 else attrgetter("text")
        return places[-1] < len(new) and all(
            _is_same_object(old[at], new[at]) or mark(old[at]) == mark(new[at]) for at in places
        )

    differing = (places for places in equals.values() if len({stored[at] for at in places}) > 1)
    return {at for places in differing if not are_in_place(places) for at in places}


def _is_same_object(old: Node, new: Node) -> bool:
    return old.address() is not None and old.value is new.value


def _unique(items: list[Node], mark: Callable[[Node], Hashable], matched: set[int]) -> dict[Hashable, int]:
    """Return the marks that exactly one of the unmatched items has, each with the index of that item."""
    marks = {at: mark(each) for at, each in enumerate(items) if at not in matched}
    counts = Counter(marks.values())
    return {found: at for at, found in marks.items() if found is not None and counts[found] == 1}


def _in_order_of(known: list[bytes], stored: list[bytes]) -> list[bytes]:
    """Sort the stored objects like the decoded ones, which a set or a validator may have reordered. They are
    paired by the fields that decoding has not changed."""
    if not known or not all(each.startswith(b"{") for each in (*known, *stored)):
        return stored
    sides = [[*map(msgspec.json.decode, side)] for side in (known, stored)]
    columns = ([[repr(each.get(name)) for each in side] for side in sides] for name in sides[0][0])
    kept = [pair for pair in columns if sorted(pair[0]) == sorted(pair[1])]

    def ranking(side: int) -> list[int]:
        return sorted(range(len(known)), key=lambda at: [pair[side][at] for pair in kept])

    return [stored[at] for _, at in sorted(zip(ranking(0), ranking(1), strict=True))]
