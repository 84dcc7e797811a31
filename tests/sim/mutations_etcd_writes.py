"""Planted bugs in the writes of the etcd port."""

from __future__ import annotations

from collections.abc import Iterator
from unittest.mock import patch

from kvstore.service.identities import Identities
from tests.sim.plant import planted

TESTS = "tests/sim/test_etcd_writes.py::"


@planted(
    23,
    "a write for etcd's clients is sent again without an identity",
    shown_by=TESTS + "test_a_put_that_its_leader_commits_but_never_answers_succeeds_once",
    sign="twice",
)
def etcd_write_resent_without_identity() -> Iterator[None]:
    with patch.object(Identities, "take", lambda _: None), patch.object(Identities, "release"):
        yield
