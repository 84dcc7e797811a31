"""Restores etcd's keys to an earlier state, for `kvctl backup restore --etcd`. This works without the etcd
port."""

from typing import Final

from kvstore.backup_format.undo import EtcdChange, Outcome
from kvstore.base.runtime.promises import gather, spawn
from kvstore.errors import LeaseNotFound, OutcomeUnknown, Overloaded, QuotaExceeded, TooLarge, Unavailable
from kvstore.ports.etcd.service.keys import Keys
from kvstore.ports.etcd.service.leases import EtcdLeases
from kvstore.rules.access.grants import ADMIN
from kvstore.service.backend import Backend
from kvstore.service.context import Context
from kvstore.store.etcd import tree

WRITES_AT_ONCE: Final = 50


class Undo:
    def __init__(self, backend: Backend, keys: Keys, leases: EtcdLeases) -> None:
        self._bytes_max = backend.config.etcd.request_bytes_max
        self._keys = keys
        self._leases = leases

    async def is_alive(self, context: Context, lease: int) -> bool:
        context.caller.use(ADMIN)
        return (await self._leases.get(context, lease)).remaining_s >= 0

    async def run(self, context: Context, changes: list[EtcdChange]) -> list[Outcome]:
        """Writes each change as an ordinary Txn, which gets a new revision. Some may have been written before
        an error."""
        context.caller.use(ADMIN)
        outcomes: list[Outcome] = []
        while some := changes[len(outcomes) : len(outcomes) + WRITES_AT_ONCE]:
            outcomes += await gather(spawn(self._write(context, each)) for each in some)
        return outcomes

    async def _write(self, context: Context, change: EtcdChange) -> Outcome:
        key, value = change.key, change.value
        if len(key) + len(value or b"") > self._bytes_max:
            return "too_large"
        unchanged = tree.Compare(key, b"", tree.MOD, tree.EQUAL, change.revision)
        write = tree.Delete(key) if value is None else tree.Put(key, value, change.lease)
        try:
            ran = await self._keys.run(context, tree.Txn([unchanged], [write], []))
        except LeaseNotFound:
            return "lease_ended"
        except TooLarge:
            return "too_large"
        except QuotaExceeded:
            return "over_quota"
        except (Unavailable, Overloaded) as error:
            raise OutcomeUnknown(f"some of the keys may have been written: {error}") from error
        return "written" if ran.response.succeeded else "raced"
