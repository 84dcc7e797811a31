"""Bugs in authentication and authorization."""

from __future__ import annotations

from collections.abc import Iterator
from unittest.mock import patch

from kvstore.access.caller import Caller
from kvstore.node.features import ACCESS_KEY
from kvstore.node.meta.access import Access, Credentials
from kvstore.node.meta.cluster_map import ClusterMap
from tests.sim.plant import planted


@planted(24, "a token missing from the node's copy of the users is refused without refreshing the copy")
def new_token_refused() -> Iterator[None]:
    caller = Access.caller

    def at_once(self: Access, credentials: Credentials, *, is_final: bool = False) -> Caller | None:
        return caller(self, credentials, is_final=True)

    with patch.object(Access, "caller", at_once):
        yield


@planted(24, "a node loads the users at its start and ignores later changes")
def users_not_followed() -> Iterator[None]:
    take = ClusterMap._take

    def but_users(self: ClusterMap, key: bytes, value: bytes | None) -> None:
        if key != ACCESS_KEY or not self.access:
            take(self, key, value)

    with patch.object(ClusterMap, "_take", but_users):
        yield
