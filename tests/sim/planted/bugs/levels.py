"""Bugs in feature levels, which let two releases run in one cluster."""

from collections.abc import Iterator
from unittest.mock import patch

from msgspec.structs import replace

from kvstore import levels
from kvstore.node.boot import identity
from kvstore.node.features import Features
from tests.sim.planted.plant import planted

FEATURE_LEVELS = "tests/sim/stories/membership/test_feature_levels.py::"


@planted(
    2,
    "a node uses new features as soon as it supports them, whatever the others run",
    shown_by=FEATURE_LEVELS + "test_upgraded_nodes_write_nothing_new_while_one_node_is_old",
    sign="gets a ShardReports",
)
def levels_ignored() -> Iterator[None]:
    init = Features.__init__

    def at_own_level(self: Features, *given: int) -> None:
        init(self, *given)
        if self.supported > levels.OLDEST:
            self.barred_messages = frozenset()

    with patch.object(Features, "__init__", at_own_level):
        yield


@planted(
    2,
    "a restart forgets the minimum feature level of the data directory",
    shown_by=FEATURE_LEVELS + "test_the_old_release_does_not_start_once_the_level_is_raised",
    sign="the old release starts",
)
def pledge_forgotten() -> Iterator[None]:
    encode = identity.encode_identity

    def without_minimum_level(content: identity.DirectoryIdentity) -> bytes:
        return encode(replace(content, version=identity.VERSION))

    with patch.object(identity, "encode_identity", without_minimum_level):
        yield
