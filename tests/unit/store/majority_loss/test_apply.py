"""A tablet that is recovered from a single copy stays closed until its transactions are settled."""

from typing import Any

import pytest

from kvstore.errors import Compacted, InvalidArgument, NotReady
from kvstore.store import commands
from kvstore.store.majority_loss.ops import BeginRecovery, EndRecovery, Settle
from kvstore.store.ops import Op
from kvstore.store.restore.apply import EMPTYING, OPEN, SETTLING
from kvstore.store.restore.ops import BeginRestore, Restore
from kvstore.store.results import CLOSED, OK
from kvstore.store.txn.apply import COMMITTED, NO, YES
from kvstore.store.txn.ops import Ask, Decide, Finish
from tests.support.packed_queries import ask_packed
from tests.support.tablets import MakeTablet, Tablet, packed
from tests.support.transactions import EXCHANGE, ask, decide, prepare

ID = b"n1/1001"


def run(tablet: Tablet, op: Op) -> list[Any]:
    command = commands.encode(None, [op])
    commands.check(command)
    result: list[Any] = tablet.apply(command)[0].results[0]
    return result


def settle(tablet: Tablet, *ops: Op, recovery_id: bytes = ID) -> list[Any]:
    return run(tablet, Settle(recovery_id, packed(*ops)))


def test_it_is_closed_also_to_ops_that_end_transactions(tablet: Tablet) -> None:
    tablet.put(b"a", b"old")
    prepare(tablet, b"t", EXCHANGE)
    assert run(tablet, BeginRecovery(ID)) == [OK, SETTLING]
    refused = [CLOSED, True]
    assert tablet.put(b"free", b"") == refused
    assert decide(tablet, b"t") == refused
    assert ask(tablet, b"u", tablet.clock_ms, force=True) == refused
    assert tablet.run(Finish([b"t"])) == [refused]
    with pytest.raises(NotReady, match="kvctl cluster recover"):
        tablet.get(b"a")


def test_decisions_of_the_recovery_are_carried_out(tablet: Tablet) -> None:
    prepare(tablet, b"t", EXCHANGE)
    prepare(tablet, b"u", ([], [commands.put(b"z", b"")], []))
    run(tablet, BeginRecovery(ID))
    limit = tablet.clock_ms + 500
    ops = (Decide(b"t", True, True), Decide(b"u", False, False), Ask(b"late", limit, True))
    assert settle(tablet, *ops, recovery_id=b"another") == [CLOSED]
    assert settle(tablet, *ops) == [OK, [COMMITTED, NO, NO]]
    assert run(tablet, EndRecovery(ID, 900)) == [OK, OPEN]
    assert (tablet.value(b"a"), tablet.value(b"z")) == (b"new", None)
    assert prepare(tablet, b"late", EXCHANGE, not_after_ms=limit)[1] == NO


def test_it_reports_what_it_knows_of_transactions_and_how_far_it_came(make_tablet: MakeTablet) -> None:
    for kind in ("memory", "rocks"):
        tablet = make_tablet(kind)
        prepare(tablet, b"t", EXCHANGE)
        decide(tablet, b"t")
        prepare(tablet, b"u", ([], [commands.put(b"z", b"")], []))
        ask(tablet, b"v", tablet.clock_ms + 500, force=True)
        assert ask_packed(tablet.machine, ["txns", b"", 9])[0] is None
        came_to = tablet.clock_ms
        run(tablet, BeginRecovery(ID))
        tablet.clock_ms += 60_000
        settle(tablet)
        tablet.reopen()
        clock_ms, rows, has_more = ask_packed(tablet.machine, ["txns", b"", 2])
        assert (clock_ms, has_more) == (came_to, True)
        assert [(txid, state, detail) for txid, state, _, detail in rows] == [
            (b"t", COMMITTED, [True, 1]),
            (b"u", YES, [True, None, None]),
        ]
        assert ask_packed(tablet.machine, ["txns", b"u", 2])[1:] == [[[b"v", NO, [], None]], False]
        assert ask_packed(tablet.machine, ["written", 1]) == [b"a"]
        assert ask_packed(tablet.machine, ["written", 7]) == []


def test_it_goes_on_above_all_that_was_given_out(tablet: Tablet) -> None:
    tablet.put(b"a", b"1")
    run(tablet, BeginRecovery(ID))
    assert run(tablet, EndRecovery(b"another", 900)) == [OK, SETTLING]
    run(tablet, EndRecovery(ID, 900))
    assert run(tablet, EndRecovery(ID, 9_000)) == [OK, OPEN], "a late copy does nothing"
    assert tablet.put(b"b", b"1")[1] == 901
    assert tablet.value(b"a") == b"1"
    with pytest.raises(Compacted):
        tablet.get(b"a", 1)


def test_an_unfinished_restore_must_begin_anew(tablet: Tablet) -> None:
    """Data that the restore has already acknowledged may have been lost."""
    run(tablet, BeginRestore(b"backup", 900))
    run(tablet, Restore(b"backup", [[commands.PUT, b"a", b"1"]]))
    assert run(tablet, BeginRecovery(ID)) == [OK, EMPTYING]
    assert run(tablet, EndRecovery(ID, 900)) == [OK, EMPTYING]
    assert run(tablet, Restore(b"backup", [[commands.PUT, b"b", b"1"]])) == [CLOSED]


def test_a_second_loss_keeps_how_far_the_first_copy_came(tablet: Tablet) -> None:
    came_to = tablet.clock_ms
    run(tablet, BeginRecovery(ID))
    tablet.clock_ms += 5_000
    run(tablet, BeginRecovery(b"n1/2001"))
    assert ask_packed(tablet.machine, ["txns", b"", 1])[0] == came_to


def test_only_decisions_settle() -> None:
    with pytest.raises(InvalidArgument, match="decide and ask ops"):
        commands.check(commands.encode(None, [Settle(ID, [commands.put(b"a", b"")])]))
