"""etcd's requests on keys, and the store's responses to them.

A request is a *tree*: a Range, Put or Delete, or a Txn whose branches hold further trees. Keys have no prefix
here, and `range_end` means what it does in etcd (`space.stored_range`). Trees are disk and wire format.
"""

from collections.abc import Iterator
from typing import Annotated, Any, Final

from msgspec import Meta, ValidationError, convert, to_builtins
from msgspec.structs import astuple

from kvstore.errors import InvalidArgument
from kvstore.store.ops import Int64, Key, Packed, Shape, checked_among
from kvstore.store.results import Fields

RANGE: Final = 0
PUT: Final = 1
DELETE: Final = 2
TXN: Final = 3
COMPARE: Final = 4

# The values of the following enumerations are etcd's.
UNSORTED, ASCENDING, DESCENDING = range(3)
BY_KEY, BY_VERSION, BY_CREATE, BY_MOD, BY_VALUE = range(5)
VERSION, CREATE, MOD, VALUE, LEASE = range(5)
EQUAL, GREATER, LESS, NOT_EQUAL = range(4)

DEPTH_MAX: Final = 64
PARTS_MAX: Final = 10_000
"""These limit the nesting of one tree, and the total number of its requests and compares."""


class Range(Shape, frozen=True, tag=RANGE):
    key: Key
    range_end: bytes = b""
    limit: Int64 = 0
    revision: Int64 = 0
    sort_order: Annotated[int, Meta(ge=UNSORTED, le=DESCENDING)] = UNSORTED
    sort_target: Annotated[int, Meta(ge=BY_KEY, le=BY_VALUE)] = BY_KEY
    keys_only: bool = False
    count_only: bool = False
    min_mod_revision: Int64 = 0
    max_mod_revision: Int64 = 0
    min_create_revision: Int64 = 0
    max_create_revision: Int64 = 0


class Put(Shape, frozen=True, tag=PUT):
    key: Key
    value: bytes = b""
    lease: Int64 = 0
    prev_kv: bool = False
    ignore_value: bool = False
    ignore_lease: bool = False


class Delete(Shape, frozen=True, tag=DELETE):
    key: Key
    range_end: bytes = b""
    prev_kv: bool = False


class Compare(Shape, frozen=True, tag=COMPARE):
    key: Key
    range_end: bytes
    target: Annotated[int, Meta(ge=VERSION, le=LEASE)]
    relation: Annotated[int, Meta(ge=EQUAL, le=NOT_EQUAL)]
    operand: Int64 | bytes

    def problem(self) -> str | None:
        fits = isinstance(self.operand, bytes) == (self.target == VALUE)
        return None if fits else "a value is compared with bytes, and anything else with a number"


class Txn(Shape, frozen=True, tag=TXN):
    compares: list[Any]
    success: list[Any]
    failure: list[Any]


class _FlatTxn(Shape, frozen=True, tag=TXN):
    """A Txn without nested ones, which msgspec can validate in one call."""

    compares: list[Compare]
    success: list[Range | Put | Delete]
    failure: list[Range | Put | Delete]


class _Flat(Shape, frozen=True):
    root: Range | Put | Delete | _FlatTxn


type Tree = Range | Put | Delete | Txn
_SHAPES: Final[dict[int, type[Tree]]] = {RANGE: Range, PUT: Put, DELETE: Delete, TXN: Txn}


class RangeResponse(Fields):
    """What has been read of a range so far. `selection.py` makes the final answer of it."""

    revision: int
    """As in the other responses, the key space's revision after this request of the tree."""
    rows: list[Packed]
    """Each is a `KeyValue`."""
    count: int
    rest: bytes | None
    """If the range is not read to its end, the key at which the next page begins."""


class PutResponse(Fields):
    revision: int
    prev: Packed | None


class DeleteResponse(Fields):
    revision: int
    deleted: int
    prevs: list[Packed]


class TxnResponse(Fields):
    succeeded: bool
    responses: list[Any]
    """One for each request of the branch that ran."""


def unpack(root: Packed | Tree) -> Tree:
    """Builds the struct of a tree's root without checking types."""
    return _SHAPES[root[0]](*root[1:]) if isinstance(root, list) else root


def packed(root: Tree) -> Packed:
    """The inverse of `unpack`, for the whole tree."""
    if isinstance(root, Range):  # This shortcut packs the most common request in a quarter of the time.
        return [RANGE, *astuple(root)]
    lists: Packed = to_builtins(root, builtin_types=(bytes,))
    return lists


def walk(root: Packed | Tree) -> Iterator[Tree]:
    """Yields all requests of a tree, those of both branches included, each Txn before its branches."""
    stack = [root]
    while stack:
        request = unpack(stack.pop())
        yield request
        if isinstance(request, Txn):
            stack += (*request.failure[::-1], *request.success[::-1])


def problem_of(root: Any, allowed: tuple[type[Tree], ...]) -> str | None:
    """Describes why `root` is not a tree of the `allowed` requests, if it is not."""
    if _is_valid_and_flat(root, allowed):
        return None
    stack, part_count = [(root, 1)], 1
    try:
        while stack:
            each, depth = stack.pop()
            request = checked_among(each, _SHAPES)
            if not isinstance(request, allowed):
                return f"expected a tree of {', '.join(shape.__name__ for shape in allowed)}"
            if isinstance(request, Txn):
                part_count += len(request.compares) + len(request.success) + len(request.failure)
                if depth > DEPTH_MAX or part_count > PARTS_MAX:
                    return f"a tree has at most {DEPTH_MAX} levels and {PARTS_MAX} requests and compares"
                if not all(checked_among(each, {COMPARE: Compare}) for each in request.compares):
                    return "expected a compare"
                stack += ((each, depth + 1) for each in (*request.success, *request.failure))
    except InvalidArgument as error:
        return error.detail
    return None


def _is_valid_and_flat(root: Any, allowed: tuple[type[Tree], ...]) -> bool:
    try:
        flat = convert([root], _Flat, builtin_types=(bytes,)).root
    except ValidationError:
        return False
    if not isinstance(flat, _FlatTxn):
        return type(flat) in allowed
    requests = flat.success + flat.failure
    return (
        Txn in allowed
        and len(flat.compares) + len(requests) < PARTS_MAX
        and set(map(type, requests)).issubset(allowed)
        and not any(map(Compare.problem, flat.compares))
    )
