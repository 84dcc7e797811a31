"""Turns the results of cached functions into bytes, and back.

A value that JSON gives back unchanged is stored as plain JSON, which is the fastest to read. Any other value
is stored as the prefix `TYPED` and a JSON document in which each non-scalar is a list `[tag, ...]`. Reading
it imports no module and calls no `__init__`; structs and pydantic models run their own checks.
"""

import base64
import dataclasses
import json
import sys
from collections import Counter, OrderedDict, namedtuple
from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cached_property, lru_cache, reduce
from typing import TYPE_CHECKING, Any, Final, Protocol
from uuid import UUID
from weakref import WeakValueDictionary
from zoneinfo import ZoneInfo

if TYPE_CHECKING:
    from kvstore.client.typed_json import JsonCodec

TYPED: Final = b"typed:"
"""No JSON begins like this, so a plain result is never taken for a typed one."""
SCRIPT: Final = "__main__"
SPAWNED_SCRIPT: Final = "__mp_main__"
"""The module of the parent's script in a process that `multiprocessing` has spawned."""

SCALARS: Final = frozenset({str, int, float, bool, type(None)})

_MAPPINGS: Final[dict[str, Any]] = {"dict": dict, "Counter": Counter, "OrderedDict": OrderedDict}
_COLLECTIONS: Final[dict[str, Any]] = {"list": list, "tuple": tuple, "set": set, "frozenset": frozenset}
_FROM_TEXT: Final[dict[str, Callable[[str], Any]]] = {
    "bytes": base64.b64decode,
    "date": date.fromisoformat,
    "Decimal": Decimal,
    "UUID": UUID,
}
_written: WeakValueDictionary[str, type] = WeakValueDictionary()
"""The classes of the values that this process has serialized, by name. Needed for classes defined inside a
function, which cannot be looked up in their module."""


class Serializer(Protocol):
    """Modules like `json`, `orjson` and `msgpack` are serializers."""

    def dumps(self, value: Any, /) -> str | bytes: ...

    def loads(self, stored: bytes, /) -> Any: ...


class Outdated(Exception):
    """A stored value's class does not exist in this program, or now has different fields."""


class TypedJson:
    """The default serializer."""

    def dumps(self, value: Any, /) -> bytes:
        try:
            if _is_plain(value):
                return json.dumps(value).encode()
            return TYPED + json.dumps(tagged(value), separators=(",", ":")).encode()
        except TypeError as error:
            raise TypeError(f"{error}: return another type, or give the cache a serializer") from None
        except RecursionError:
            raise TypeError("a value that contains itself cannot be stored without a serializer") from None

    def loads(self, stored: bytes, /) -> Any:
        if not stored.startswith(TYPED):
            return json.loads(stored)
        try:
            return _untagged(json.loads(stored.removeprefix(TYPED)))
        except (LookupError, ValueError) as error:
            raise Outdated(str(error)) from None


def check_serializer(serializer: Any) -> Serializer:
    if not all(callable(getattr(serializer, name, None)) for name in ("dumps", "loads")):
        raise TypeError(f"a serializer must have the functions dumps and loads, got {serializer!r:.80}")
    checked: Serializer = serializer
    return checked


def _is_plain(value: Any) -> bool:
    if type(value) is dict:
        return all(type(key) is str for key in value) and all(map(_is_plain, value.values()))
    return all(map(_is_plain, value)) if type(value) is list else type(value) in SCALARS


def tagged(value: Any, *, is_key: bool = False) -> Any:
    """Describe a value and its type in terms of JSON. With `is_key`, equal values get the same description.
    Raises TypeError."""

    def each_of(values: Any) -> list[Any]:
        return [tagged(each, is_key=is_key) for each in values]

    kind = type(value)
    if isinstance(value, Enum):
        return ["enum", _name_of(kind), *each_of([value.value])]
    if kind in SCALARS or (isinstance(value, str | int | float) and not getattr(value, "__dict__", None)):
        return value
    if (names := _fields_of_model(kind)) is not None:
        try:
            content = _codec_of(kind).canonical(value)
        except ValueError as error:
            raise TypeError(str(error)) from None
        return ["model", _name_of(kind), names, *each_of([content])]
    if (names := _fields_of(kind)) is not None:
        record = [_name_of(kind), names, *each_of(getattr(value, name) for name in names)]
        if others := _other_attributes(value, names):
            return ["attributes", ["record", *record], *each_of([others])]
        return ["row" if not is_key and _is_row(kind) else "record", *record]
    if kind in _MAPPINGS.values():
        pairs = [each_of(pair) for pair in value.items()]
        return [
            kind.__name__,
            *(sorted(pairs, key=json.dumps) if is_key and kind is not OrderedDict else pairs),
        ]
    if kind in (list, tuple):
        return [kind.__name__, *each_of(value)]
    if kind in (set, frozenset):
        return [kind.__name__, *sorted(each_of(value), key=json.dumps)]
    if isinstance(value, datetime | time):
        zone = value.tzinfo.key if isinstance(value.tzinfo, ZoneInfo) else None
        return ["time" if isinstance(value, time) else "datetime", value.isoformat(), zone, value.fold]
    if isinstance(value, timedelta):
        return ["timedelta", value.days, value.seconds, value.microseconds]
    if isinstance(value, bytes):
        return ["bytes", base64.b64encode(value).decode()]
    for base in (date, Decimal, UUID):
        if isinstance(value, base):
            return [base.__name__, str(value)]
    if not isinstance(value, dict | list):
        raise TypeError(f"a {kind.__name__} cannot be stored")
    # This is a subclass of dict or list. It cannot be part of a key, because the function may read more of it
    # than its items. As a value it must equal its plain form, which a MultiDict may not.
    plain = dict(value.items()) if isinstance(value, dict) else list(value)
    if is_key or plain != value:
        raise TypeError(f"a {kind.__name__} cannot be stored, but a plain {type(plain).__name__} can")
    return tagged(plain)


def _untagged(described: Any) -> Any:
    if type(described) is not list:
        return described
    if collect := _COLLECTIONS.get(described[0]):  # first, because results have them by the thousand
        return collect([_untagged(each) if type(each) is list else each for each in described[1:]])
    match described:
        case ["enum", name, value]:
            kind = _class_of(name)
            if not issubclass(kind, Enum):
                raise LookupError(f"{name} is not an enum")
            return kind(_untagged(value))
        case ["record", name, names, *values]:
            return _record(_class_of(name), names, [*map(_untagged, values)])
        case ["row", name, names, *values]:
            kind = _written.get(name, object)
            kind = kind if _fields_of(kind) == names else _row_class(*names)
            return _record(kind, names, [*map(_untagged, values)])
        case ["model", name, names, content]:
            kind = _class_of(name)
            if _fields_of_model(kind) != names:
                raise LookupError(f"{kind.__name__} has other fields")
            return _codec_of(kind).decode(json.dumps(_untagged(content)).encode())
        case ["attributes", ["record", *_] as fields, others]:
            record = _untagged(fields)
            vars(record).update(_untagged(others))
            return record
        case [tag, *pairs] if tag in _MAPPINGS:
            found = {_untagged(key): _untagged(value) for key, value in pairs}
            return found if tag == "dict" else _MAPPINGS[tag](found)
        case ["datetime" | "time" as tag, text, zone, fold]:
            moment = (time if tag == "time" else datetime).fromisoformat(text)
            return moment.replace(tzinfo=ZoneInfo(zone) if zone else moment.tzinfo, fold=fold)
        case ["timedelta", *parts]:
            return timedelta(*parts)
    return _FROM_TEXT[described[0]](*described[1:])


def _fields_of(kind: type) -> list[str] | None:
    """The names of the fields of a dataclass, a msgspec struct or a named tuple. None for other classes."""
    if hasattr(kind, "__struct_fields__"):
        return list(kind.__struct_fields__)
    if issubclass(kind, tuple) and hasattr(kind, "_fields"):
        return list(kind._fields)
    return [each.name for each in dataclasses.fields(kind)] if dataclasses.is_dataclass(kind) else None


def _fields_of_model(kind: Any) -> list[str] | None:
    """The names of the fields of a pydantic model. None for any other class."""
    is_model = hasattr(kind, "__pydantic_validator__") and hasattr(kind, "model_fields")
    return list(kind.model_fields) if is_model else None


def _codec_of(model: type) -> JsonCodec[Any]:
    # Imported here, so that a local cache does not load the client.
    from kvstore.client.typed_json import codec_of

    return codec_of(model)


def _other_attributes(record: Any, fields: list[str]) -> dict[str, Any]:
    """The attributes that are not fields, like those that `__post_init__` sets."""
    return {
        name: value
        for name, value in getattr(record, "__dict__", {}).items()
        if name not in (*fields, "__orig_class__")
        and not isinstance(getattr(type(record), name, None), cached_property)
    }


def _record(kind: type, names: list[str], values: list[Any]) -> Any:
    if _fields_of(kind) != names:
        raise LookupError(f"{kind.__name__} has other fields")
    if issubclass(kind, tuple):
        return tuple.__new__(kind, values)
    # A struct cannot be created empty and filled later, as the other classes are.
    if hasattr(kind, "__struct_fields__"):
        return kind(**dict(zip(names, values, strict=True)))
    record: Any = object.__new__(kind)
    for name, value in zip(names, values, strict=True):
        object.__setattr__(record, name, value)  # also sets the fields of a frozen dataclass
    return record


def _is_row(kind: type) -> bool:
    """Whether this is a named tuple that a call has made, as database drivers do for each query. Its name
    then identifies no class: it is not in its module, and classes with other fields have it too."""
    name = kind.__qualname__
    return (
        issubclass(kind, tuple)
        and "." not in name
        and _member(sys.modules.get(kind.__module__), name) is not kind
    )


@lru_cache(1000)
def _row_class(*names: str) -> type:
    return namedtuple("Row", names, rename=True)


def module_of(named: Any) -> str | None:
    """Return the name of the module of a function or class, which is the same in spawned processes."""
    module = getattr(named, "__module__", None)
    return SCRIPT if module == SPAWNED_SCRIPT else module


def _name_of(kind: type) -> str:
    name = f"{module_of(kind)}:{kind.__qualname__}"
    _written[name] = kind
    return name


def _class_of(name: str) -> type:
    module, _, path = name.partition(":")
    found = _written.get(name) or reduce(_member, path.split("."), sys.modules.get(module))
    if not isinstance(found, type):
        raise LookupError(f"there is no class {name}")
    return found


def _member(owner: Any, name: str) -> Any:
    """Unlike `getattr`, this does not run a module's `__getattr__`, which may import."""
    return getattr(owner, "__dict__", {}).get(name)
