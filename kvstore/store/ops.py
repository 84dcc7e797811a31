"""What every op is: a code and fields, in the log the list `[code, field, ...]`.

Each code has a struct, which names the fields and packs to that list. An op comes out of the log as the bare
list (`Packed`), for hundreds may come with one entry and most are plain puts. `apply` makes it the struct
when its turn comes, and looks at no type: whoever took the op has checked it. So what a struct calls a tuple
may be a list, and is only ever unpacked.

To add an op: a struct with a new code in a `*_commands` module, a function that carries it out, and a row
that joins them in a table `APPLY`. If it writes keys it has a row in `intents.TOUCHES` too.

Codes and fields are disk and wire format: new fields come last and have a default, and no bound is narrowed.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Annotated, Any, ClassVar, Final, NamedTuple, TypeVar

import msgspec
from msgspec import Meta

from kvstore.errors import InvalidArgument
from kvstore.store.results import Result

INT64_MIN: Final = -(1 << 63)
INT64_MAX: Final = (1 << 63) - 1

Int64 = Annotated[int, Meta(ge=INT64_MIN, le=INT64_MAX)]
Count = Annotated[int, Meta(ge=0, le=INT64_MAX)]
Positive = Annotated[int, Meta(ge=1, le=INT64_MAX)]
Key = Annotated[bytes, Meta(min_length=1)]

Packed = list[Any]


class Shape(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """An op with names for its fields; its tag is the code. Bounds are for `checked` alone."""

    SHRINKS: ClassVar[bool] = False
    """Whether a nearly full disk still takes it. What lets go of something must be, or that can never be
    deleted."""

    def fault(self) -> str | None:
        """What is wrong with it that the types of its fields do not say."""
        return None


Op = Shape | Packed
"""Both forms pack to the same bytes."""

_Shape = TypeVar("_Shape", bound=Shape)


class Kind(NamedTuple):
    shape: type[Shape]
    apply: Callable[..., Result]
    """Takes the write batch and the op."""


def by_code(rows: Mapping[type[Shape], Callable[..., Result]]) -> dict[int, Kind]:
    return {code_of(shape): Kind(shape, apply) for shape, apply in rows.items()}


def code_of(shape: type[Shape]) -> int:
    code = shape.__struct_config__.tag
    assert isinstance(code, int), "an op's tag is its code"
    return code


def checked_among(op: Any, shapes: Mapping[int, type[_Shape]]) -> _Shape | None:
    """`checked` for an op inside another. None: it has none of these codes."""
    shape = shapes.get(op[0]) if isinstance(op, list) and op and type(op[0]) is int else None
    return None if shape is None else checked(op, shape)


def checked(op: Packed, shape: type[_Shape]) -> _Shape:
    """The op, if it can be carried out.

    Raises: InvalidArgument."""
    try:
        found = msgspec.convert(op, shape, builtin_types=(bytes,))
    except msgspec.ValidationError as error:
        raise InvalidArgument(f"op {op[0]}: {error}") from None
    # A map's unknown names are left out by the conversion.
    unknown = op[-1].keys() - getattr(found, "options", {}).keys() if isinstance(op[-1], dict) else None
    fault = f"unknown option {min(unknown)!r}" if unknown else found.fault()
    if fault is not None:
        raise InvalidArgument(f"op {op[0]}: {fault}")
    return found
