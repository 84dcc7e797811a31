"""Takes over keys from another etcd, for `kvctl import`. This works without the etcd port."""

from __future__ import annotations

from collections.abc import Sequence

from kvstore.base.encoding.api import too_large
from kvstore.errors import InvalidArgument
from kvstore.ports.etcd.service.checks import require_write
from kvstore.ports.etcd.service.space import Space
from kvstore.service.backend import Backend
from kvstore.service.context import Context
from kvstore.store import commands
from kvstore.store.etcd import tree
from kvstore.store.etcd.ops import EtcdTxn
from kvstore.store.etcd.space import PREFIX
from kvstore.store.results import require_ok


class Imports:
    def __init__(self, backend: Backend, space: Space) -> None:
        self._backend = backend
        self._space = space

    async def put(self, context: Context, pairs: Sequence[tuple[bytes, bytes]]) -> None:
        """Puts the values under their keys, in this order and each at a revision of its own. If one is
        refused, none is written."""
        backend, guard = self._backend, self._backend.guard
        guard.require_user(context)
        guard.check_count("the import", "batch_ops_max", len(pairs), "keys")
        guard.check_bytes("the import", "batch_bytes_max", sum(len(key) + len(value) for key, value in pairs))
        bytes_max = backend.config.etcd.request_bytes_max
        for key, value in pairs:
            if not key:
                raise InvalidArgument("the key is empty")
            guard.check_key(key)
            if (size := len(key) + len(value)) > bytes_max:
                raise too_large("the key with its value", "etcd.request_bytes_max", bytes_max, size)
            require_write(context.caller, key)
        if not pairs:
            return
        await self._space.open(context.deadline)
        command = commands.encode(None, [EtcdTxn(tree.Put(key, value)) for key, value in pairs])
        answer = await backend.router.write(self._space.shard, command, False, context.deadline, PREFIX)
        for result in answer.result.results:
            require_ok(result)
