"""Carries the stored fields that a class does not have into an updated value, byte for byte.

Such *unknown fields* stay with their object. A new object *continues* an old one if it is the same Python
object, has the same id, or is an unchanged copy. It then gets the old one's unknown fields. A new object that
continues none is a *stranger*.

If a stranger might be an edited copy of an object with unknown fields, the update is refused: a field like
`is_admin` must neither pass to another object nor vanish. `docs/guides/typed.md` has the rule.
"""

from collections.abc import Callable, Hashable, Iterator
from typing import Any, Final, NamedTuple

import msgspec

_IDS: Final = ("id", "_id", "Id", "ID")
_EMPTY: Final = (b"null", b'""', b"[]", b"{}")

type Place = tuple[str | int, ...]
"""Where an object is in the enclosing one: the name of a field, and then its index in each array."""


class Node(NamedTuple):
    """A Python value with its JSON. Later changes of the value do not change the node."""

    value: object
    kind: type | None
    """The class, if the value is a model."""
    text: bytes
    fields: dict[str, Node]
    items: list[Node]
    """Empty for an array without objects, which can have no unknown fields."""
    with_defaults: dict[str, Node] | None = None
    """All fields of a dataclass whose JSON leaves some out."""

    @property
    def is_object(self) -> bool:
        return self.text.startswith(b"{")

    @property
    def all_fields(self) -> dict[str, Node]:
        return self.with_defaults or self.fields

    def content(self) -> Hashable:
        """Is equal for equal values, whether or not their JSON has the defaults."""
        fields = tuple((name, each.content()) for name, each in self.all_fields.items())
        return fields or tuple(map(Node.content, self.items)) or self.text

    def ids(self) -> dict[str, Hashable]:
        found = {name: self.all_fields[name] for name in _IDS if name in self.all_fields}
        return {name: each.content() for name, each in found.items() if each.text not in _EMPTY}

    def scalars(self) -> dict[str, bytes]:
        """The JSON of each field that is not empty, and holds no object."""
        found = {name: each for name, each in self.all_fields.items() if not (each.is_object or each.items)}
        return {name: each.text for name, each in found.items() if each.text not in _EMPTY}

    def objects(self, place: Place = ()) -> Iterator[tuple[Place, Node]]:
        """Yield the objects in the fields and arrays of this node, without those inside them."""
        for step, each in self.fields.items() or enumerate(self.items):
            if each.is_object:
                yield (*place, step), each
            elif each.items:
                yield from each.objects((*place, step))

    def with_objects(self, texts: Iterator[bytes], unknown: dict[str, bytes]) -> bytes:
        """Return this node's JSON, with each of its `objects` replaced by the next of `texts`, and with the
        fields `unknown` added."""

        def text_of(part: Node) -> bytes:
            return next(texts) if part.is_object else part.with_objects(texts, {})

        if self.is_object:
            fields = {name: text_of(each) for name, each in self.fields.items()}
            fields |= {name: text for name, text in unknown.items() if name not in fields}
            return msgspec.json.encode({name: msgspec.Raw(text) for name, text in fields.items()})
        return b"[%b]" % b",".join(map(text_of, self.items)) if self.items else self.text


class Unclear(Exception):
    """The unknown fields can be neither kept nor dropped. The text says why."""


class Read:
    """An object as it was read, with the stored fields that decoding has ignored."""

    def __init__(self, node: Node, stored: bytes, path: Place = ()) -> None:
        self.node, self.stored, self.path = node, stored, path
        self.ids, self.unknown = node.ids(), dict[str, bytes]()
        self.parts: dict[Place, Read] = {}
        self._add_parts(node, stored, ())
        if node.kind is None and not self.unknown:
            # This may be a `dict[str, Column]`, which is not identified by a column that is called "id".
            self.ids = {name: found for name, found in self.ids.items() if name in node.scalars()}

    def _add_parts(self, node: Node, stored: bytes, place: Place) -> None:
        given: dict[Any, bytes] = {}
        if stored != node.text and node.is_object and stored.startswith(b"{"):
            given = fields_of(stored)
            if node.kind is None and len(given) == len(node.fields) and given.keys() != node.fields.keys():
                given = dict(zip(node.fields, given.values(), strict=True))  # decoding has respelled the keys
            self.unknown = {name: text for name, text in given.items() if name not in node.fields}
            self.ids = {name: found for name, found in self.ids.items() if name in given}
        elif stored != node.text and node.items and stored.startswith(b"["):
            if len(items := items_of(stored)) == len(node.items):
                given = dict(enumerate(_in_order_of([each.text for each in node.items], items)))
            elif not _names_in(msgspec.json.decode(stored)) <= _names_in(msgspec.json.decode(node.text)):
                raise Unclear(f"decoding changes the length of `{_shown((*self.path, *place))}`")
        for step, each in node.fields.items() or enumerate(node.items):
            if each.is_object:
                self.parts[*place, step] = Read(each, given.get(step, each.text), (*self.path, *place, step))
            elif each.items:
                self._add_parts(each, given.get(step, each.text), (*place, step))

    def walk(self) -> Iterator[Read]:
        yield self
        for each in self.parts.values():
            yield from each.walk()

    def may_become(self, new: Node) -> bool:
        """Whether `new` has this object's class and all the ids that were stored."""
        return new.kind is self.node.kind and self.ids.items() <= new.ids().items()


class Merge:
    """Writes one new value with the unknown fields of the value that was read."""

    def __init__(self, old: Read, new: Node) -> None:
        self._old, self._new = old, new
        self._heirs: dict[int, Read] = {}
        """For the `id()` of each new node that continues an old object: that object."""
        self._renamed: set[int] = set()
        """The `id()` of each new node whose Python object was read, and has had its id field changed since.
        It must not be paired with another old object that has the new id."""
        self._kept: set[Read] = set()
        self._replaced: set[Read] = set()
        """The old objects whose field or list now holds a stranger."""
        self._strangers: list[Node] = []
        """The new objects that continue no old one."""

    def text(self) -> bytes:
        """Raises Unclear."""
        old, new = self._old, self._new
        by_address = _grouped({each: each for each in old.walk()}, lambda _, each: id(each.node.value))
        by_address.pop(id(None), None)
        self._find_same_objects(new, by_address)
        if old.may_become(new):
            self._pair(new, old)
        else:
            self._replaced.add(old)
        text = self._write(new, None, False)
        self._check()
        return text

    def _pair(self, new: Node, old: Read) -> None:
        self._heirs[id(new)] = old
        self._kept.add(old)

    def _find_same_objects(self, new: Node, by_address: dict[Hashable, list[Read]]) -> None:
        """Pair the Python objects that were read, wherever they are now."""
        if len(found := by_address.get(id(new.value), [])) == 1:
            if found[0].may_become(new):
                self._pair(new, found[0])
            else:
                self._renamed.add(id(new))
        for _, each in new.objects():
            self._find_same_objects(each, by_address)

    def _write(self, new: Node, before: Read | None, is_same_owner: bool) -> bytes:
        """Return the JSON of `new`, with the unknown fields of the objects that it and its parts continue.

        `before` is the old object that was in the same field. `is_same_owner` says that the enclosing object
        continues an old one. Only then are parts paired because they are equal: two different users may have
        equal addresses."""
        old = self._heirs.get(id(new))
        if old is not None:
            before, is_same_owner = old, True
        elif is_same_owner and before and not before.unknown and before.node.scalars() == new.scalars():
            self._pair(new, before)  # Only objects inside it differ, as in the copy of a dict.
        else:
            self._strangers.append(new)
            is_same_owner = False
        olds, news = before.parts if before else {}, dict(new.objects())
        if not news and not (old and old.unknown):
            return new.text
        copies = {place: each for place, each in news.items() if id(each) not in self._renamed}
        self._pair_by_id(olds, copies)
        if is_same_owner and not all(id(each) in self._heirs for each in copies.values()):
            self._pair_unchanged(olds, copies)
        texts, with_strangers = [], set()
        for place, each in news.items():
            there = olds.get(place) if isinstance(place[-1], str) else None
            is_free = there is not None and there not in self._kept and there.may_become(each)
            texts.append(self._write(each, there if is_free else None, is_same_owner))
            if id(each) not in self._heirs:
                with_strangers.add(_holder(place))
        self._replaced.update(each for place, each in olds.items() if _holder(place) in with_strangers)
        return new.with_objects(iter(texts), old.unknown if old else {})

    def _pair_by_id(self, olds: dict[Place, Read], news: dict[Place, Node]) -> None:
        """Look in the same field or list first, because two lists may use the same ids."""
        before = {place: (each.node.kind, *each.ids.items()) for place, each in olds.items() if each.ids}
        for scope in (_holder, lambda _: ()):
            after = {at: (it.kind, *it.ids().items()) for at, it in news.items() if id(it) not in self._heirs}
            origins, copies = (_grouped(it, lambda at, found: (scope(at), found)) for it in (before, after))  # noqa: B023
            for mark, places in copies.items():
                equals = origins.get(mark, [])
                if len(places) == len(equals) == 1 and olds[equals[0]] not in self._kept:
                    self._pair(news[places[0]], olds[equals[0]])

    def _pair_unchanged(self, olds: dict[Place, Read], news: dict[Place, Node]) -> None:
        origins = _grouped(olds, lambda place, each: (_holder(place), each.node.kind, each.node.content()))
        copies = _grouped(news, lambda place, each: (_holder(place), each.kind, each.content()))
        for mark, places in copies.items():
            equals = origins.get(mark, [])
            free_places = [place for place in places if id(news[place]) not in self._heirs]
            free_equals = [place for place in equals if olds[place] not in self._kept]
            # If equal objects differ in their unknown fields, only their places tell them apart.
            are_in_place = (places, free_places) == (equals, free_equals)
            if are_in_place or len({olds[place].stored for place in equals}) == 1:
                for place, origin in zip(free_places, free_equals, strict=False):
                    self._pair(news[place], olds[origin])

    def _check(self) -> None:
        """Raise Unclear if a stranger may be an edited copy of an object whose unknown fields are gone."""
        kinds = {kind for each in self._strangers for kind in _kinds_of(each)}
        ids = {(each.kind, found) for each in self._strangers for found in each.ids().items()}
        waiting = [(self._old, False)]
        while waiting:
            old, is_removed = waiting.pop()
            is_id_gone = bool(old.ids) and not any((old.node.kind, each) in ids for each in old.ids.items())
            is_removed = old not in self._kept and (is_removed or is_id_gone)
            waiting += ((each, is_removed) for each in old.parts.values())
            if is_removed or old in self._kept or not (old in self._replaced or _kinds_of(old.node) & kinds):
                continue
            # A struct may leave its defaults out, but it does have these fields.
            if names := old.unknown.keys() - set(getattr(old.node.value, "__struct_encode_fields__", ())):
                raise Unclear(
                    f"the object at `{_shown(old.path)}` has {sorted(names)!r:.200}, and a new object may or "
                    "may not be its copy"
                )


def _kinds_of(node: Node) -> set[object]:
    """What a copy would have in common with an object: its class, or for a dict one of its keys."""
    return set(node.fields) if node.kind is None else {node.kind}


def _holder(place: Place) -> Place:
    """Return the place of the field or list in which an object is."""
    return place[:-1] if isinstance(place[-1], int) else place


def _grouped(things: dict[Any, Any], mark: Callable[[Any, Any], Hashable]) -> dict[Hashable, list[Any]]:
    """Group the keys of `things` by a mark of the key and its value."""
    groups: dict[Hashable, list[Any]] = {}
    for key, each in things.items():
        groups.setdefault(mark(key, each), []).append(key)
    return groups


def _shown(path: Place) -> str:
    return "$" + "".join(f"[{step}]" if isinstance(step, int) else f".{step:.80}" for step in path)


def _names_in(value: Any) -> set[str]:
    if isinstance(value, dict):
        return set(value) | _names_in(list(value.values()))
    return {name for each in value for name in _names_in(each)} if isinstance(value, list) else set()


def fields_of(text: bytes) -> dict[str, bytes]:
    return {name: bytes(raw) for name, raw in msgspec.json.decode(text, type=dict[str, msgspec.Raw]).items()}


def items_of(text: bytes) -> list[bytes]:
    return list(map(bytes, msgspec.json.decode(text, type=list[msgspec.Raw])))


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
