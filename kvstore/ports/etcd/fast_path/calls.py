"""What the fast path knows of a call, and which requests it takes."""

from collections.abc import Callable
from typing import Final

import msgspec

from kvstore.ports.etcd.api.encoding import field_size, varint
from kvstore.ports.etcd.api.messages import Message
from kvstore.ports.etcd.api.methods import Method
from kvstore.ports.etcd.call import EtcdCall
from kvstore.rules.access.caller import Caller
from kvstore.store.etcd import tree
from kvstore.store.etcd.ops import ETCD_LARGE_SHRINK, ETCD_LARGE_TXN, ETCD_TXN
from kvstore.store.ops import Packed

SMALL_VALUE_BYTES: Final = 4096
_OP_BYTES: Final = 48
_GET_ENDS: Final = (b"", b"\x18\x01")
"""What may follow the key of a get: nothing, or the `limit` of 1 that Kubernetes sends."""


class FastCall(msgspec.Struct, eq=False):
    """A transport that can answer without an `EtcdCall` leaves `call` empty, and overrides what uses it."""

    method: Method
    request: bytes | Message
    caller: Caller
    started_s: float
    deadline: float
    call: EtcdCall | None

    def message(self) -> Message:
        """Parse the request, once. Raises: DecodeError."""
        if type(self.request) is bytes:
            self.request = self.method.request.FromString(self.request)
        return self.request

    @property
    def has_room(self) -> bool:
        """Whether the backlog of unsent bytes is small enough to add a large answer."""
        return self.promote().has_room

    def try_answer(self, response: bytes) -> bool:
        """Send an encoded response without an `EtcdCall`, or do nothing and return False."""
        return False

    def promote(self) -> EtcdCall:
        """Return the ordinary call, which may have ended."""
        assert self.call is not None
        return self.call


class Operation(msgspec.Struct):
    """What a fast call asks of the shard."""

    fast: FastCall
    key: bytes
    op: Packed
    """The write, or nothing for a read. A Txn's failure branch is left out, so that its result is small."""
    byte_count: int = 0
    """An upper bound of the size of `op` in a command."""
    lease: int = 0
    compared_revision: int | None = None
    reads_on_failure: bool = False
    has_quota: bool = False
    is_answered: bool = False
    scan: tree.Range | None = None


def _get(fast: FastCall) -> Operation | None:
    """The request must begin with the field `key`: its tag, a length of one or two bytes, and the key."""
    request = fast.request if type(fast.request) is bytes else fast.message().SerializeToString()
    if len(request) < 3 or request[0] != 0x0A:
        return None
    if request[1] < 128:
        start, end = 2, 2 + request[1]
    else:
        start, end = 3, 3 + (request[1] & 127) + (request[2] << 7)  # A third byte means that it is too long.
    is_get = end <= len(request) and request[end:] in _GET_ENDS
    return Operation(fast, request[start:end], []) if is_get else _scan(fast)


def _scan(fast: FastCall) -> Operation | None:
    """The request must have a `key`, a `range_end`, perhaps a `limit`, and no other field."""
    request = fast.message()
    key, range_end, limit = request.key, request.range_end, request.limit
    size = field_size(key) + field_size(range_end) + (1 + len(varint(limit)) if limit > 0 else 0)
    if not range_end or request.ByteSize() != size:
        return None
    return Operation(fast, key, [], scan=tree.Range(key, range_end, limit))


def _put(fast: FastCall) -> Operation | None:
    if (put := _small_put(fast.message())) is None:
        return None
    _, key, value, lease = put
    return Operation(fast, key, [ETCD_TXN, put], _OP_BYTES + len(key) + len(value), lease)


def _guarded_write(fast: FastCall) -> Operation | None:
    txn = fast.message()
    compares, success, failure = txn.compare, txn.success, txn.failure
    if len(compares) != 1 or len(success) != 1 or len(failure) > 1:
        return None
    compare, wanted = compares[0], success[0]
    key, revision = compare.key, compare.mod_revision
    if compare.target != tree.MOD or compare.result != tree.EQUAL or compare.range_end:
        return None
    if failure and not _names_only(failure[0].request_range, key):
        return None
    if (write := _small_put(wanted.request_put)) and write[1] == key:
        code, value, lease = ETCD_LARGE_TXN, write[2], write[3]
    elif revision and _names_only(wanted.request_delete_range, key):
        # With the revision 0 the compare could hold, and yet nothing be written.
        code, value, lease, write = ETCD_LARGE_SHRINK, b"", 0, [tree.DELETE, key]
    else:
        return None
    root = [tree.TXN, [[tree.COMPARE, key, b"", tree.MOD, tree.EQUAL, revision]], [write], []]
    return Operation(
        fast, key, [code, root], _OP_BYTES + 2 * len(key) + len(value), lease, revision, bool(failure)
    )


def _small_put(put: Message) -> Packed | None:
    if put.prev_kv or put.ignore_value or put.ignore_lease or len(value := put.value) > SMALL_VALUE_BYTES:
        return None
    return [tree.PUT, put.key, value, put.lease]


def _names_only(request: Message, key: bytes) -> bool:
    return bool(request.key == key and request.ByteSize() == field_size(key))


OPERATIONS: Final[dict[str, Callable[[FastCall], Operation | None]]] = {
    "Range": _get,
    "Put": _put,
    "Txn": _guarded_write,
}
"""For each method that may be fast, a function that returns None if the request is not. It may raise
DecodeError."""
