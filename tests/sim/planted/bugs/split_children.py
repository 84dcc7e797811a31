"""Bugs in the creation of a sealed shard's children."""

from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

from msgspec.structs import replace

from kvstore.node.replication.replica import Replica
from kvstore.node.splits.children import ChildCreator
from kvstore.store.splits import copier
from kvstore.store.splits.copier import Copier
from tests.sim.planted.plant import planted

TESTS = "tests/sim/stories/splits/test_children.py::"


@planted(
    0,
    "a node that restarts with a sealed parent bears its children again",
    shown_by=TESTS
    + "test_a_child_that_has_voted_is_not_created_again_when_its_node_restarts_with_the_parent",
    sign="has forgotten",
)
def child_created_at_every_start() -> Iterator[None]:
    create_children = ChildCreator.create_children
    created: list[tuple[ChildCreator, Any]] = []

    def noted(self: ChildCreator, copy: Any) -> None:
        create_children(self, copy)
        created.extend((self, half.shard) for half in copy.halves)

    with (
        patch.object(ChildCreator, "create_children", noted),
        patch.object(ChildCreator, "_is_unknown", lambda self, child: (self, child) not in created),
    ):
        yield


@planted(
    0,
    "a child is created again on a node from which it was moved away",
    shown_by=TESTS + "test_a_child_that_was_moved_away_is_not_created_again",
    sign="was destroyed, and is made again",
)
def child_created_after_its_tombstone() -> Iterator[None]:
    def is_not_hosted(self: ChildCreator, child: Any) -> bool:
        return child not in self._host.replicas and child not in self._hosting._creating

    with patch.object(ChildCreator, "_is_unknown", is_not_hosted):
        yield


@planted(
    0,
    "a child is created again after damage has erased it from the log",
    shown_by=TESTS + "test_a_child_that_the_log_has_lost_is_quarantined_and_not_created_again",
    sign="has forgotten",
)
def child_created_after_log_damage() -> Iterator[None]:
    with patch.object(ChildCreator, "mark_maybe_split", lambda self, replicas: None):
        yield


@planted(
    0,
    "a child starts at index 0",
    shown_by=TESTS + "test_a_new_replica_of_a_child_gets_the_parents_keys",
    sign="two states at index 0",
)
def child_starts_at_index_0() -> Iterator[None]:
    with patch.object(copier, "FIRST_INDEX", 0):
        yield


@planted(
    0,
    "a child starts in term 0",
    shown_by=TESTS + "test_a_late_copy_of_a_cache_put_does_not_undo_a_put_to_the_child",
    sign="an old value is back",
)
def child_starts_in_term_0() -> Iterator[None]:
    finish = Copier.finish

    def without_term(self: Copier) -> Any:
        seal, self._parent.seal = self._parent.seal, replace(self._parent.seal, term=0)
        try:
            return finish(self)
        finally:
            self._parent.seal = seal

    with patch.object(Copier, "finish", without_term):
        yield


@planted(
    0,
    "only a replica that applies the seal's entry has children",
    shown_by=TESTS + "test_a_voter_that_gets_the_seal_with_a_snapshot_has_children",
    sign="the children have lost their majority",
)
def children_only_by_the_entry() -> Iterator[None]:
    apply_slice, due = Replica.apply_slice, ChildCreator.incarnation_to_create
    by_entry: list[Replica] = []

    def noted(self: Replica) -> bool:
        was_sealed = self.machine.seal is not None
        try:
            return apply_slice(self)
        finally:
            if self.machine.seal is not None and not was_sealed:
                by_entry.append(self)

    with (
        patch.object(Replica, "apply_slice", noted),
        patch.object(
            ChildCreator,
            "incarnation_to_create",
            lambda self, parent: due(self, parent) if parent in by_entry else None,
        ),
    ):
        yield
