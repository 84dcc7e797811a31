"""etcd's leases: grant, keep alive, revoke, inspect and list. A TTL is in whole seconds.

As over HTTP, every user may grant leases, and `lease_grants.py` says who may use them. Only an administrator
may list them.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from kvstore.base.runtime.promises import Promise
from kvstore.base.runtime.turns import Backlog
from kvstore.errors import Conflict, Denied, LeaseNotFound, OutOfRange, TooLarge
from kvstore.ports.etcd.service.renewals import FULL_COUNT
from kvstore.ports.etcd.service.space import Space
from kvstore.rules.access.grants import ADMIN
from kvstore.service.backend import Backend
from kvstore.service.context import Context
from kvstore.service.lease_grants import is_restricted, may_read
from kvstore.store.etcd.ops import EtcdRenew, EtcdRenewGeneration, EtcdRevoke, EtcdRevokeGeneration
from kvstore.store.etcd.space import PREFIX, TAG, lease_id, lease_number
from kvstore.store.leases.apply import REVOKED
from kvstore.store.leases.ops import ANY_GENERATION, Grant, GrantTo
from kvstore.store.leases.queries import FindLease, LeaseKeys, LeaseList, LeaseRow
from kvstore.store.results import PRECONDITION_FAILED, code_of, require_ok

TTL_S_MIN: Final = 2
PAGE_ITEMS: Final = 2_000


class Lease(NamedTuple):
    revision: int
    """The revision of the key space."""
    number: int
    ttl_s: int
    """0 if the lease does not exist."""


class LeaseDetails(NamedTuple):
    revision: int
    ttl_s: int
    remaining_s: int
    """-1 if the lease does not exist."""
    keys: list[bytes]


class EtcdLeases:
    def __init__(self, backend: Backend, space: Space) -> None:
        self._backend = backend
        self._guard = backend.guard
        self._space = space
        self._answers = Backlog(backend.runtime)

    async def grant(self, context: Context, ttl_s: int, number: int = 0) -> Lease:
        """Grants a lease. If `number` is 0, its id is a random positive number."""
        self._guard.require_user(context)
        ttl_s = max(ttl_s, TTL_S_MIN)
        if ttl_s * 1000 > self._backend.limits.ttl_ms_max:
            raise OutOfRange("too large lease TTL")
        number = number or int.from_bytes(self._backend.fresh_bytes(8)) >> 1 or 1
        state = await self._space.state(context.deadline)
        stored_id, owner = lease_id(number), context.caller.name.encode()
        op = GrantTo(stored_id, ttl_s * 1000, owner) if owner else Grant(stored_id, ttl_s * 1000)
        result = await self._space.write(op, context.deadline, context)
        if code_of(result) == PRECONDITION_FAILED:
            raise Conflict("lease already exists")
        require_ok(result)
        return Lease(state.revision, number, ttl_s)

    async def keep_alive(self, context: Context, numbers: Sequence[int]) -> list[Lease | Denied]:
        """Resets the leases' TTLs. The caller is authenticated again, because a stream may outlive a
        token."""
        self._guard.authenticate_again(context)
        self._guard.require_user(context)
        if self._space.is_open and not is_restricted(context.caller):
            return await self._renew(context, numbers)  # It reads nothing, so it enters the log at once.
        with self._backend.renewing(lease_id(numbers[0])):  # All of etcd's leases have one home.
            await self._space.open(context.deadline)
            return await self._renew(context, numbers)

    async def _renew(self, context: Context, numbers: Sequence[int]) -> list[Lease | Denied]:
        stored_ids = [lease_id(each) for each in numbers]
        verdicts = await self._backend.lease_grants.authorize_all(context, stored_ids, writes=True)
        outcomes: dict[int, Lease | Denied] = {}
        ops: list[EtcdRenew] = []
        revision = (await self._space.state(context.deadline)).revision if None in verdicts else 0
        for number, verdict in dict(zip(numbers, verdicts, strict=True)).items():
            if isinstance(verdict, int):
                ops.append(
                    EtcdRenew(number) if verdict == ANY_GENERATION else EtcdRenewGeneration(number, verdict)
                )
            else:
                outcomes[number] = verdict or Lease(revision, number, 0)
        results = await self._space.renew(ops, context.deadline) if ops else []
        if len(ops) >= FULL_COUNT:
            # One entry may renew thousands of leases, and answering takes longer than renewing.
            turn: Promise[None] = Promise()
            self._answers.add(lambda: turn.resolve(None))
            await turn
        for op, result in zip(ops, results, strict=True):
            renewed = op.result_of(result)
            outcomes[op.lease] = Lease(renewed.revision, op.lease, renewed.ttl_ms // 1000)
        return [outcomes[each] for each in numbers]

    async def revoke(self, context: Context, number: int) -> int:
        """Ends the lease, deletes its keys, and returns the revision. Keys that do not fit into one revision
        are awaited until the deadline is near, and then deleted in the background."""
        generation = await self._authorize(context, number, writes=True)
        if generation is None:
            raise LeaseNotFound("there is no such lease; it may have expired")
        op = EtcdRevoke(number) if generation == ANY_GENERATION else EtcdRevokeGeneration(number, generation)
        revoked = op.result_of(await self._space.write(op, context.deadline))
        if revoked.has_more:
            await self._backend.leases.finish(lease_id(number), revoked.generation, REVOKED, context.deadline)
        return revoked.revision

    async def get(self, context: Context, number: int, *, with_keys: bool = False) -> LeaseDetails:
        """Like etcd, refuses to list the keys if the caller may not read one of them."""
        generation = await self._authorize(context, number, writes=False)
        stored_id, deadline = lease_id(number), context.deadline
        revision = (await self._space.state(deadline)).revision
        answer = await self._backend.leases.read_home(stored_id, FindLease(stored_id, None), deadline)
        lease = answer.value
        if lease is None or generation not in (ANY_GENERATION, lease.generation):
            return LeaseDetails(revision, 0, -1, [])
        keys = await self._keys_of(context, stored_id, lease.generation) if with_keys else []
        remaining_s = max(0, lease.deadline_ms - answer.clock_ms) // 1000
        return LeaseDetails(revision, lease.ttl_ms // 1000, remaining_s, keys)

    async def numbers(self, context: Context) -> tuple[int, list[int]]:
        """Returns the revision, and the ids of all leases in the order in which they expire."""
        context.caller.use(ADMIN)
        revision = (await self._space.state(context.deadline)).revision
        found: list[LeaseRow] = []
        while True:
            after = found[-1].lease_id if found else TAG
            page = await self._space.read(LeaseList(after, PAGE_ITEMS), context.deadline)
            found += (row for row in page.rows if row.lease_id.startswith(TAG))
            if not page.has_more or not page.rows[-1].lease_id.startswith(TAG):
                found.sort(key=lambda row: row.deadline_ms)
                return revision, [lease_number(row.lease_id) for row in found]
            await self._backend.turns.next()

    async def _keys_of(self, context: Context, stored_id: bytes, generation: int) -> list[bytes]:
        keys: list[bytes] = []
        byte_count, bytes_max = 0, self._backend.config.etcd.answer_bytes_max
        while True:
            query = LeaseKeys(stored_id, generation, PREFIX + keys[-1] if keys else b"", PAGE_ITEMS)
            page = await self._space.read(query, context.deadline)
            if not all(may_read(context.caller, key) for key in page.keys):
                raise Denied("the lease has a key that the caller may not read", grant=ADMIN)
            keys += (key.removeprefix(PREFIX) for key in page.keys)
            byte_count += sum(map(len, page.keys))
            if byte_count > bytes_max:
                raise TooLarge(f"the keys of the lease exceed etcd.answer_bytes_max, which is {bytes_max}")
            if not page.has_more:
                return keys
            await self._backend.turns.next()

    async def _authorize(self, context: Context, number: int, *, writes: bool) -> int | None:
        self._guard.require_user(context)
        await self._space.open(context.deadline)
        return await self._backend.lease_grants.authorize(context, lease_id(number), writes=writes)
