"""Converts dataclasses, msgspec structs and pydantic models to JSON and back. Only this module knows these
libraries' rules. It imports pydantic only for a type of pydantic's."""

import dataclasses
import json
from codecs import BOM_UTF8
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import datetime
from functools import lru_cache
from typing import Any, Final, get_args, get_origin

import msgspec

from kvstore.base.interruptions import raise_if_from_signal
from kvstore.client.unknown_fields import Merge, Node, Read, Unclear, fields_of, items_of

_BY_IDENTITY: Final[object] = object.__eq__
_UNREADABLE: Final = (ValueError, RecursionError, msgspec.MsgspecError)
_CODECS: Final = 256
"""Preparing a codec takes up to a millisecond, so the codecs of this many types are kept."""


class InvalidValue(ValueError):
    """A value does not fit its type. The text names the field. Nothing was written."""

    def __init__(self, message: str = "") -> None:
        # The message may quote the keys of a stored dict, which must not forge lines in a log.
        super().__init__("".join(each if each.isprintable() else ascii(each)[1:-1] for each in message))


class JsonCodec[T]:
    def __init__(self, kind: Any) -> None:
        self._kind: type[T] = kind
        self.name = kind.__name__ if isinstance(kind, type) else str(kind)
        self._adapter: Any = None
        if _has_pydantic(kind):
            from pydantic import TypeAdapter

            self._adapter = TypeAdapter(kind)
        elif isinstance(msgspec.inspect.type_info(kind), msgspec.inspect.CustomType):
            raise TypeError(
                f"expected a dataclass, a msgspec struct, a pydantic model, or a type like list[int]; "
                f"got {self.name:.80}"
            )

    def decode(self, stored: bytes) -> T:
        text = stored.removeprefix(BOM_UTF8)
        try:
            if self._adapter is None:
                return msgspec.json.decode(text, type=self._kind)
            value: T = self._adapter.validate_json(text)
            return value
        except Exception as error:  # noqa: BLE001 - the type's own checks may raise anything
            raise_if_from_signal(error)
            raise InvalidValue(f"not a valid {self.name}: {_reason(error)}") from None

    def encode(self, value: T, *, with_private: bool = False) -> bytes:
        """Return the value as JSON. A value that `decode` would refuse or decode differently is refused here,
        so that it is never stored. With `with_private`, a pydantic model is also refused if its private
        attributes would be lost."""
        kind: Any = self._kind
        if _is_model(kind) and not isinstance(value, kind):
            raise InvalidValue(f"expected a {self.name}, got a {type(value).__name__}")
        try:
            stored = self._dump(value)
        except (TypeError, ValueError, RecursionError) as error:
            raise InvalidValue(f"this {self.name} cannot be written as JSON: {error}") from None
        if (place := _difference(value, self.decode(stored), with_private)) is not None:
            raise InvalidValue(
                f"this {type(value).__name__} would be read back with another value or type at "
                f"`${place:.200}`: its JSON loses subclasses, secrets, excluded fields and one-way aliases"
            )
        return stored

    def rewriter(self, stored: bytes, old: T) -> Callable[[T], bytes]:
        """Return a function like `encode` that preserves unknown fields: those that the JSON `stored` has,
        but that were ignored when it was decoded into `old`. The caller may modify `old` afterwards.
        Both raise InvalidValue if it is unclear which object such a field belongs to."""
        stored, known = stored.removeprefix(BOM_UTF8).strip(), self._dump(old)
        if stored == known:
            return self.encode
        with self._keeping_unknown_fields():
            read = Read(_node_of(old, known), stored)
        if not any(each.unknown for each in read.walk()):
            return self.encode

        def encode(new: T) -> bytes:
            plain = self.encode(new)
            with self._keeping_unknown_fields():
                merged = Merge(read, _node_of(new, plain)).text()
                # A validator that renames an unknown field could undo the change.
                if merged != plain and _difference(new, self.decode(merged), False) is not None:
                    raise Unclear("with them, the new value would be read back changed")
            return merged

        return encode

    @contextmanager
    def _keeping_unknown_fields(self) -> Iterator[None]:
        try:
            yield
        except (Unclear, *_UNREADABLE) as error:
            raise InvalidValue(
                f"this update cannot keep the stored fields that {self.name} does not have: {error}. Modify "
                "objects in place, give them an `id`, or declare the fields; `put` drops them"
            ) from None

    def canonical(self, value: T) -> Any:
        """Return what `encode` writes, parsed and with sets sorted. Their order differs between processes."""
        return _with_sorted_sets(json.loads(self.encode(value, with_private=True)), value)

    def unknown_fields(self, stored: bytes, value: T) -> list[str]:
        """The top-level fields of `stored` that `value`, which was decoded from it, has ignored."""
        if not _is_model(self._kind):
            return []
        try:
            given = msgspec.json.decode(stored.removeprefix(BOM_UTF8), type=dict[str, msgspec.Raw])
            written = msgspec.json.decode(self._dump(value), type=dict[str, msgspec.Raw])
        except TypeError, ValueError, msgspec.MsgspecError:
            return []
        left_out = (*getattr(value, "__struct_encode_fields__", ()), *getattr(value, "__dict__", ()))
        return sorted(given.keys() - written.keys() - set(left_out))

    def _dump(self, value: T) -> bytes:
        if self._adapter is None:
            return msgspec.json.encode(value)
        stored: bytes = self._adapter.dump_json(value, by_alias=True, round_trip=True, warnings=False)
        return stored


def codec_of(kind: Any) -> JsonCodec[Any]:
    """Raises TypeError for a type that JSON cannot hold."""
    if not isinstance(kind, type) and get_origin(kind) is None:
        raise TypeError(f"expected a type, like the class Settings; got a {type(kind).__name__}")
    return _kept_codec(kind)


_kept_codec: Callable[[Any], JsonCodec[Any]] = lru_cache(_CODECS)(JsonCodec)


def _node_of(value: Any, text: bytes) -> Node:
    """Pair a value and the objects in it with their parts of the JSON `text`."""
    if not text.startswith((b"{", b"[")) or b"{" not in text:
        return Node(value, None, text, {}, [])
    kind = _unparametrized(type(value)) if _is_model(type(value)) else None
    inner = value.root if getattr(value, "__pydantic_root_model__", False) else value
    if text.startswith(b"{"):
        texts = fields_of(text)
        values = _by_json_name(inner, list(texts))
        fields = {name: _node_of(values.get(name), texts[name]) for name in texts}
        return Node(value, kind, text, fields, [], _with_defaults(inner, fields))
    items = items_of(text)
    if isinstance(inner, msgspec.Struct):
        inner = (None,) * (inner.__struct_config__.tag is not None) + msgspec.structs.astuple(inner)
    known = inner if isinstance(inner, Collection) and len(inner) == len(items) else [None] * len(items)
    return Node(value, kind, text, {}, list(map(_node_of, known, items, strict=False)))


def _with_sorted_sets(content: Any, value: Any) -> Any:
    value = value.root if getattr(value, "__pydantic_root_model__", False) else value
    if isinstance(content, dict):
        values = _by_json_name(value, list(content))
        return {name: _with_sorted_sets(each, values.get(name)) for name, each in content.items()}
    if not (isinstance(content, list) and isinstance(value, Collection) and len(value) == len(content)):
        return content
    items = list(map(_with_sorted_sets, content, value, strict=False))
    return sorted(items, key=json.dumps) if isinstance(value, set | frozenset) else items


def _with_defaults(value: Any, written: dict[str, Node]) -> dict[str, Node] | None:
    """msgspec leaves the defaults of a dataclass that it decodes in the class, and then does not encode them.
    It does encode those of an equal copy."""
    if not dataclasses.is_dataclass(value) or not hasattr(value, "__dict__"):
        return None
    names, found = [each.name for each in dataclasses.fields(value)], dict(written)
    for name in set(names).difference(written, vars(value)):
        with suppress(AttributeError, TypeError):  # no default, or one like `UNSET` that is never encoded
            default = getattr(value, name)
            found[name] = _node_of(default, msgspec.json.encode(default))
    return {name: found[name] for name in names if name in found} if len(found) > len(written) else None


def _by_json_name(value: Any, names: list[str]) -> dict[str, Any]:
    """Return the fields of a model, or the items of a mapping whose JSON has `names`."""
    if isinstance(value, Mapping):
        is_renamed = len(value) == len(names) and value.keys() != set(names)
        return dict(zip(names, value.values(), strict=True)) if is_renamed else dict(value)
    if isinstance(value, msgspec.Struct):
        return dict(zip(value.__struct_encode_fields__, msgspec.structs.astuple(value), strict=True))
    declared = getattr(type(value), "model_fields", None) or getattr(value, "__pydantic_fields__", {})
    renamed = {each.serialization_alias: name for name, each in declared.items()}
    return {name: getattr(value, renamed.get(name, name), None) for name in names}


def _has_pydantic(kind: Any) -> bool:
    return hasattr(kind, "__pydantic_validator__") or any(map(_has_pydantic, get_args(kind)))


def _is_model(kind: Any) -> bool:
    marks = ("__dataclass_fields__", "__struct_fields__", "__pydantic_validator__")
    return isinstance(kind, type) and any(hasattr(kind, mark) for mark in marks)


def _difference(written: Any, read: Any, with_private: bool) -> str | None:
    """Compare a value with what was `read` back from its JSON. Return the path of the first field or item
    that differs, or None. A tuple that has become a list does not count as a difference."""
    if (fields := _fields(written, with_private)) is not None:
        if _unparametrized(type(written)) is not _unparametrized(type(read)):
            return ""
        written, read = fields, _fields(read, with_private)
    if isinstance(written, dict) and isinstance(read, dict) and written.keys() == read.keys():
        parts = [(f".{name}", each, read[name]) for name, each in written.items()]
    elif isinstance(written, list | tuple) and isinstance(read, list | tuple) and len(written) == len(read):
        parts = [(f"[{index}]", each, read[index]) for index, each in enumerate(written)]
    else:
        return None if _is_same(written, read) else ""
    for step, old, new in parts:
        if (rest := _difference(old, new, with_private)) is not None:
            return step + rest
    return None


def _is_same(written: Any, read: Any) -> bool:
    if isinstance(written, datetime) and isinstance(read, datetime):
        # Compare the texts too. In the hour that repeats when summer time ends, `==` is false for times with
        # different zone objects, even if they are the same moment.
        return written.isoformat() == read.isoformat() or written == read
    # pydantic does not convert a field's default. So a default given as text is still a str in `written`, but
    # has the field's real type in `read`.
    if isinstance(written, str) and written == str(read):
        return True
    has_no_equality = type(written) is type(read) and getattr(type(read), "__eq__", None) is _BY_IDENTITY
    return has_no_equality or (written == read) is not False


def _fields(value: Any, with_private: bool) -> dict[str, Any] | None:
    """The fields of a model by name. None for any other value."""
    kind = type(value)
    if dataclasses.is_dataclass(kind):
        return {each.name: getattr(value, each.name) for each in dataclasses.fields(kind) if each.compare}
    if isinstance(value, msgspec.Struct):
        return msgspec.structs.asdict(value)
    if hasattr(kind, "__pydantic_validator__"):
        names = [*kind.model_fields, *(kind.__private_attributes__ if with_private else ())]
        return {name: getattr(value, name, None) for name in names} | (value.model_extra or {})
    return None


def _unparametrized(kind: type) -> type:
    """Return `Page` for `Page[Item]`, for which pydantic makes a separate class."""
    return getattr(kind, "__pydantic_generic_metadata__", {}).get("origin") or kind


def _reason(error: Exception) -> str:
    """Describe a validation error without the input that pydantic would quote, which may be a secret."""
    if not hasattr(error, "errors"):
        return str(error) or type(error).__name__
    return "; ".join(
        f"{each['msg']} - at `{'.'.join(['$', *map(str, each['loc'])])}`" for each in error.errors()[:3]
    )
