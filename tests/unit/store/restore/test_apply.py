"""The ops that fill a tablet from a backup, and that pause transactions."""

from typing import Any

import pytest

from kvstore.errors import Compacted, InvalidArgument, NotReady
from kvstore.store import commands
from kvstore.store.commands import RequestIdentity
from kvstore.store.kv import mvcc
from kvstore.store.leases import ops as lease_commands
from kvstore.store.ops import Op
from kvstore.store.restore.apply import COMPLETE, EMPTYING, FILLING, OPEN
from kvstore.store.restore.ops import BeginRestore, EndRestore, Restore
from kvstore.store.results import CLOSED, OK
from kvstore.store.txn import ops as txn_commands
from kvstore.store.txn.apply import COMMITTED, NO, YES
from kvstore.store.txn.ops import Pause
from tests.support.tablets import MakeTablet, Tablet, packed
from tests.support.transactions import EXCHANGE, decide, prepare

ID, OTHER = b"backup-1", b"backup-2"


def run(tablet: Tablet, op: Op) -> list[Any]:
    commands.check(commands.encode(None, [op]))
    result: list[Any] = tablet.run(op)[0]
    return result


def begun(tablet: Tablet) -> Tablet:
    assert run(tablet, BeginRestore(ID, 900)) == [OK, FILLING, ID, 0]
    return tablet


def fill(tablet: Tablet, *ops: Op, restore_id: bytes = ID) -> list[Any]:
    return run(tablet, Restore(restore_id, packed(*ops)))


# ---- restore


def test_a_restore_fills_and_opens_a_tablet_above_the_backups_revisions(tablet: Tablet) -> None:
    begun(tablet)
    assert fill(tablet, commands.put(b"a", b"1")) == [OK, [[OK, 901, 1, True, None]]]
    assert run(tablet, EndRestore(ID, True)) == [OK, COMPLETE]
    assert tablet.value(b"a") == b"1"
    with pytest.raises(Compacted):
        tablet.get(b"a", 899)


def test_no_command_of_a_client_does_anything_meanwhile(tablet: Tablet) -> None:
    begun(tablet)
    put = commands.put(b"a", b"1")
    assert tablet.run(put, commands.put(b"b", b"1")) == [[CLOSED], [CLOSED]]
    identity = RequestIdentity(b"s", 1)
    assert tablet.run_as(identity, put).results == [[CLOSED]]
    with pytest.raises(NotReady, match="restored"):
        tablet.get(b"a")
    run(tablet, EndRestore(ID, True))
    assert tablet.run_as(identity, put).results[0][0] == OK, "no session has kept the refusal"


def test_a_shard_under_restore_stays_closed_after_a_restart(make_tablet: MakeTablet) -> None:
    for kind in ("memory", "rocks"):
        tablet = begun(make_tablet(kind))
        tablet.reopen()
        assert tablet.put(b"a", b"1") == [CLOSED]
        assert tablet.machine.is_closed


def test_a_key_that_is_there_is_not_put_again(tablet: Tablet) -> None:
    begun(tablet)
    fill(tablet, commands.put(b"a", b"1"))
    assert fill(tablet, commands.put(b"a", b"2"), commands.put(b"b", b"1"))[1][0] is None
    run(tablet, EndRestore(ID, True))
    assert (tablet.value(b"a"), tablet.get(b"a")[3], tablet.value(b"b")) == (b"1", 1, b"1")


def test_late_ops_of_a_restore_find_the_shard_open_and_do_nothing(tablet: Tablet) -> None:
    begun(tablet)
    run(tablet, EndRestore(ID, True))
    tablet.put(b"mine", b"1")
    assert fill(tablet, commands.put(b"a", b"1")) == [CLOSED]
    assert run(tablet, EndRestore(ID, False)) == [OK, COMPLETE], "nor does giving it up empty the store"
    assert run(tablet, BeginRestore(ID, 900))[1] == COMPLETE
    assert (tablet.value(b"a"), tablet.value(b"mine")) == (None, b"1")


def test_another_restore_finds_out_whose_tablet_it_is(tablet: Tablet) -> None:
    begun(tablet)
    assert run(tablet, BeginRestore(OTHER, 900)) == [OK, FILLING, ID, 0]
    assert fill(tablet, commands.put(b"a", b"1"), restore_id=OTHER) == [CLOSED]
    run(tablet, EndRestore(OTHER, True))
    assert tablet.machine.is_closed


def test_a_tablet_with_keys_is_not_closed(tablet: Tablet) -> None:
    tablet.put(b"a", b"1")
    assert run(tablet, BeginRestore(ID, 900)) == [OK, OPEN, b"", 1]
    assert tablet.value(b"a") == b"1"


def test_an_aborted_restore_keeps_the_shard_closed_until_it_is_empty(
    tablet: Tablet, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun(tablet)
    fill(tablet, *(commands.put(b"k%d" % number, b"") for number in range(10)))
    monkeypatch.setattr(mvcc, "RANGE_KEYS_MAX", 4)
    states = [run(tablet, EndRestore(ID, False))[1] for _ in range(3)]
    assert states == [EMPTYING, EMPTYING, OPEN]
    assert tablet.machine.key_count == 0
    assert tablet.put(b"a", b"1")[0] == OK


@pytest.mark.parametrize("op", [commands.delete(b"a"), [99, b"a"], "text", lease_commands.Revoke(b"w", 0)])
def test_a_restore_op_holds_only_puts_grants_and_renewals(op: Any) -> None:
    with pytest.raises(InvalidArgument):
        commands.check(commands.encode(None, [Restore(ID, [op])]))


# ---- pause


def pause(tablet: Tablet, length_ms: int = 1_000, pause_id: bytes = ID) -> list[Any]:
    return run(tablet, Pause(pause_id, length_ms))


def test_no_transaction_over_several_shards_begins_in_a_pause(tablet: Tablet) -> None:
    tablet.put(b"a", b"old")
    assert pause(tablet) == [OK, True, 1, 0]
    assert prepare(tablet, b"t", EXCHANGE, waits=True)[:2] == [OK, NO], "nor does it wait"
    assert tablet.run(txn_commands.Txn(*EXCHANGE))[0][0] == OK, "one shard alone tears nothing"
    assert tablet.put(b"a", b"x")[0] == OK
    tablet.clock_ms += 1_000
    assert prepare(tablet, b"u", EXCHANGE)[1] == YES


def test_open_transactions_are_reported_until_they_are_decided(tablet: Tablet) -> None:
    prepare(tablet, b"t", EXCHANGE)
    assert pause(tablet) == [OK, True, 0, 1]
    assert decide(tablet, b"t")[1] == COMMITTED
    assert pause(tablet) == [OK, True, 1, 0]


def test_a_pause_ends_once_and_by_its_own_id_only(tablet: Tablet) -> None:
    pause(tablet)
    assert pause(tablet, pause_id=OTHER)[1] is False, "it is another's"
    assert pause(tablet, 0, OTHER)[1] is False
    assert pause(tablet)[1] is True
    assert pause(tablet, 0)[1] is False
    assert pause(tablet)[1] is False, "a late copy does not begin it again"
    assert prepare(tablet, b"t", EXCHANGE)[1] == YES


def test_a_pause_holds_over_a_restart(make_tablet: MakeTablet) -> None:
    for kind in ("memory", "rocks"):
        tablet = make_tablet(kind)
        pause(tablet)
        tablet.reopen()
        assert prepare(tablet, b"t", EXCHANGE)[1] == NO
