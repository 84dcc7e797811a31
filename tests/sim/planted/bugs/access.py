"""Bugs in authentication and authorization."""

from collections.abc import Iterator
from unittest.mock import patch

from kvstore.node.features import ACCESS_KEY
from kvstore.node.meta.access import Access, Credentials
from kvstore.node.meta.cluster_map import ClusterMap
from kvstore.rules.access.caller import Caller
from kvstore.service import lease_grants
from kvstore.store.etcd import leases as etcd_leases
from kvstore.store.kv.attachments import find_lease
from tests.sim.planted.plant import planted
from tests.sim.runs.aim import Aim


@planted(
    24,
    "a token missing from the node's copy of the users is refused without refreshing the copy",
    aim=Aim(faults=(), clients=("users",), fault_s=2),
)
def new_token_refused() -> Iterator[None]:
    caller = Access.caller

    def at_once(self: Access, credentials: Credentials, *, is_final: bool = False) -> Caller | None:
        return caller(self, credentials, is_final=True)

    with patch.object(Access, "caller", at_once):
        yield


@planted(
    24,
    "a node loads the users at its start and ignores later changes",
    aim=Aim(faults=(), clients=("users",), fault_s=2),
)
def users_not_followed() -> Iterator[None]:
    take = ClusterMap._take

    def but_users(self: ClusterMap, key: bytes, value: bytes | None) -> None:
        if key != ACCESS_KEY or not self.access:
            take(self, key, value)

    with patch.object(ClusterMap, "_take", but_users):
        yield


@planted(
    24,
    "the owner of a lease may renew and revoke it whatever keys it has",
    shown_by="tests/sim/stories/service/test_lease_grants.py::"
    "test_a_lease_with_a_key_outside_the_grants_is_not_renewed_or_revoked",
)
def keys_of_lease_not_authorized() -> Iterator[None]:
    async def none(*_: object) -> list[bytes]:
        return []

    with patch.object(lease_grants, "leases_with_keys_outside", none):
        yield


@planted(
    43,
    "etcd's Revoke ends whichever lease has the number, not the one that was authorized",
    shown_by="tests/sim/stories/service/test_lease_grants.py::test_a_lease_that_is_granted_anew_after_the_check_is_not_touched",
)
def revoke_ignores_generation() -> Iterator[None]:
    with patch.object(etcd_leases, "find_generation", lambda batch, lease_id, _: find_lease(batch, lease_id)):
        yield
