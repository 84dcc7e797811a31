"""Which calls a standby refuses, because they read without asking for stale data."""

from collections.abc import Iterator
from typing import Final

from kvstore.ports.etcd.api.messages import Message
from kvstore.ports.etcd.call import EtcdCall
from kvstore.service.backend import Backend

_ONLY_READ: Final = frozenset({"Watch", "Observe", "Leader", "LeaseTimeToLive", "LeaseLeases"})
_HEALTH_KEY: Final = b"health"
"""`etcdctl endpoint health` gets this key, and ignores its value."""


def check(backend: Backend, call: EtcdCall, request: Message | None) -> None:
    """Raises NotReady for such a call. Writes pass, because their shard refuses them."""
    if not call.wants_stale and _needs_current_data(call.method.name, request):
        raise backend.standby_refusal("make the read serializable, or send the metadata `kv-stale: 1`")


def _needs_current_data(name: str, request: Message | None) -> bool:
    if request is not None and name in ("Range", "RangeStream"):
        return not request.serializable and (request.key, request.range_end) != (_HEALTH_KEY, b"")
    if request is not None and name == "Txn":
        ops = list(_ops_of(request))
        is_serializable = ops and all(op.request_range.serializable for op in ops)
        return not is_serializable and all(op.HasField("request_range") for op in ops)
    return name in _ONLY_READ


def _ops_of(txn: Message) -> Iterator[Message]:
    for op in (*txn.success, *txn.failure):
        yield from _ops_of(op.request_txn) if op.HasField("request_txn") else (op,)
