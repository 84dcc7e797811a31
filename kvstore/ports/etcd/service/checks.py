"""Validates requests with etcd's own error texts and in etcd's order, since clients compare the texts."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable

from kvstore.errors import InvalidArgument, TooLarge
from kvstore.rules.access.caller import UNRESTRICTED, Caller
from kvstore.store.etcd import tree
from kvstore.store.etcd.space import stored_range
from kvstore.store.etcd.tree import Compare, Delete, Put, Range, Tree, Txn


def check(root: Tree, txn_ops_max: int) -> None:
    """Raises: InvalidArgument, TooLarge."""
    if _count_parts(root, txn_ops_max, depth=1) > tree.PARTS_MAX:
        raise too_many_parts()
    if isinstance(root, Txn):
        _writes_of(root.success)
        _writes_of(root.failure)


def too_many_ops() -> InvalidArgument:
    return InvalidArgument("too many operations in txn request")


def too_many_parts() -> TooLarge:
    return TooLarge(f"a txn request may have at most {tree.PARTS_MAX} operations and compares in all")


def _count_parts(request: Tree, ops_max: int, depth: int) -> int:
    """Checks each request and compare, and returns their number."""
    if isinstance(request, Txn):
        op_count = max(len(request.compares), len(request.success), len(request.failure))
        if op_count > ops_max:
            raise too_many_ops()
        if depth > tree.DEPTH_MAX:
            raise TooLarge(f"txn requests may be nested at most {tree.DEPTH_MAX} deep")
        for compare in request.compares:
            _check_compare(compare)
        nested = (*request.success, *request.failure)
        return (
            1
            + len(request.compares)
            + sum(_count_parts(each, ops_max - op_count, depth + 1) for each in nested)
        )
    check_request(request)
    return 1


def check_request(request: Range | Put | Delete) -> None:
    """Raises: InvalidArgument."""
    if not request.key:
        raise InvalidArgument("key is not provided")
    if isinstance(request, Put):
        if request.ignore_value and request.value:
            raise InvalidArgument("value is provided")
        if request.ignore_lease and request.lease:
            raise InvalidArgument("lease is provided")
    elif isinstance(request, Range) and not (
        tree.UNSORTED <= request.sort_order <= tree.DESCENDING
        and tree.BY_KEY <= request.sort_target <= tree.BY_VALUE
    ):
        raise InvalidArgument("invalid sort option")


def _check_compare(compare: Compare) -> None:
    if not compare.key:
        raise InvalidArgument("key is not provided")
    if not tree.VERSION <= compare.target <= tree.LEASE:
        raise InvalidArgument(f"the target of a compare must be from 0 to 4, got {compare.target}")
    if not tree.EQUAL <= compare.relation <= tree.NOT_EQUAL:
        raise InvalidArgument(f"the result of a compare must be from 0 to 3, got {compare.relation}")


def _writes_of(branch: list[Tree]) -> tuple[set[bytes], _Ranges]:
    """Returns the keys that a branch may put and the ranges that it may delete, and refuses an overlap.

    Like etcd's, this check misses a delete in a later nested Txn, and one to the end of the key space. The
    store refuses those if they really write a key twice."""
    puts: set[bytes] = set()
    deletes = _Ranges()

    def add_puts(keys: Iterable[bytes]) -> None:
        for key in keys:
            if key in puts or key in deletes:
                raise InvalidArgument("duplicate key given in txn request")
            puts.add(key)

    for request in branch:
        if isinstance(request, Delete):
            deletes.add(request.key, request.range_end or request.key + b"\x00")
    for request in branch:
        if isinstance(request, Txn):
            success, failure = _writes_of(request.success), _writes_of(request.failure)
            add_puts(success[0] | failure[0])
            deletes.update(success[1])
            deletes.update(failure[1])
    add_puts(request.key for request in branch if isinstance(request, Put))
    return puts, deletes


class _Ranges:
    """A union of ranges of keys."""

    def __init__(self) -> None:
        self._bounds: list[bytes] = []
        """The starts and ends of disjoint ranges, in order."""

    def __contains__(self, key: bytes) -> bool:
        return bisect_right(self._bounds, key) % 2 == 1

    def add(self, start: bytes, end: bytes) -> None:
        if start < end:
            low, high = bisect_left(self._bounds, start), bisect_right(self._bounds, end)
            self._bounds[low:high] = [start] * (1 - low % 2) + [end] * (1 - high % 2)

    def update(self, other: _Ranges) -> None:
        for start, end in zip(other._bounds[::2], other._bounds[1::2], strict=True):
            self.add(start, end)


def require_read(caller: Caller, key: bytes, range_end: bytes = b"") -> None:
    """Require a grant `etcd-read` that covers the key or range, as etcd's clients write it."""
    if caller is not UNRESTRICTED:
        caller.read_range(*stored_range(key, range_end))


def require_write(caller: Caller, key: bytes, range_end: bytes = b"") -> None:
    if caller is not UNRESTRICTED:
        caller.write_range(*stored_range(key, range_end))


def may_use_key(caller: Caller, stored_key: bytes, *, reads: bool, writes: bool) -> bool:
    """Whether the caller is a user with these grants. This neither refuses nor logs anything."""
    rights = caller.rights
    return (
        bool(caller.name)
        and (not reads or rights.may_read(stored_key))
        and (not writes or rights.may_write(stored_key))
    )


def may_read_range(caller: Caller, key: bytes, range_end: bytes) -> bool:
    """Like `require_read`, but this neither refuses nor logs anything."""
    return caller is UNRESTRICTED or (
        bool(caller.name) and caller.rights.may_read_range(*stored_range(key, range_end))
    )
