"""Bugs in the store's part of a split: in the seal, and in what each child inherits."""

from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

from kvstore.store import Machine
from kvstore.store.format import keys
from kvstore.store.splits import apply as sealing
from kvstore.store.splits.halves import NEITHER, ONLY_LOW, RULES, Halves
from kvstore.store.splits.ops import HAS_PREPARED, IS_PINNED, NO_OBSTACLE
from tests.sim.planted.plant import planted

TESTS = "tests/sim/stories/splits/test_halves.py::"


@planted(
    0,
    "a command behind the seal is applied",
    shown_by=TESTS + "test_writes_behind_the_seal_are_applied_once_and_by_a_child",
    sign="a write behind the seal is lost or doubled",
)
def command_behind_seal_applied() -> Iterator[None]:
    apply_commands = Machine._apply_commands

    def unsealed(self: Machine, batch: Any, *arguments: Any, **options: Any) -> Any:
        seal, batch.seal = batch.seal, None
        yield from apply_commands(self, batch, *arguments, **options)
        batch.seal = seal or batch.seal

    with patch.object(Machine, "_apply_commands", unsealed):
        yield


def _seal_despite(ignored: int) -> Any:
    obstacle = sealing._obstacle

    def other(batch: Any, op: Any) -> int:
        return NO_OBSTACLE if obstacle(batch, op) == ignored else obstacle(batch, op)

    return patch.object(sealing, "_obstacle", other)


@planted(
    0,
    "a shard is sealed while a transaction is prepared",
    shown_by=TESTS + "test_a_transaction_that_is_prepared_when_the_seal_comes_commits_in_the_right_child",
    sign="sealed while a transaction is prepared",
)
def seal_ignores_prepare() -> Iterator[None]:
    with _seal_despite(HAS_PREPARED):
        yield


@planted(
    0,
    "a shard is sealed while a backup reads it",
    shown_by=TESTS + "test_a_backup_that_has_begun_can_be_read_to_its_end",
    sign="the backup has lost its shard",
)
def seal_ignores_pins() -> Iterator[None]:
    with _seal_despite(IS_PINNED):
        yield


@planted(
    0,
    "no child inherits the records of transactions",
    shown_by=TESTS + "test_a_transaction_that_only_the_sealed_shard_has_committed_commits_everywhere",
    sign="half of a transaction",
)
def low_child_lacks_transactions() -> Iterator[None]:
    with patch.dict(RULES, dict.fromkeys((keys.TXN, keys.FINISHED), NEITHER)):
        yield


@planted(
    0,
    "only one child inherits the sessions",
    shown_by=TESTS + "test_a_write_that_is_repeated_after_the_seal_is_applied_once_in_either_child",
    sign="a write was applied twice",
)
def sessions_go_to_one_child() -> Iterator[None]:
    with patch.dict(RULES, dict.fromkeys((keys.SESSION, keys.RESULT, keys.EXPIRY), ONLY_LOW)):
        yield


@planted(
    0,
    'a lease\'s registration of "this shard" stays as it is in the child',
    shown_by=TESTS + "test_a_revoke_after_the_split_deletes_the_keys_in_both_halves_of_the_home_shard",
    sign="a key outlives its lease",
)
def own_registration_stays() -> Iterator[None]:
    with patch.object(Halves, "_renamed", lambda self, registration: registration):
        yield
