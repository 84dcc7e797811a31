"""Every op and query is declared completely, and the tables follow from the declarations."""

import importlib
import pkgutil
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import msgspec
import pytest

import kvstore.store
from kvstore.errors import InvalidArgument
from kvstore.levels import OLDEST
from kvstore.node.features import SUPPORTED
from kvstore.store import commands, queries
from kvstore.store.kv.queries import GetNewest
from kvstore.store.ops import KEY_CODES, OPS, BaseOp, KeyOp, Runs, Spec, applies
from kvstore.store.queries import QUERIES, Query, WaitingQuery
from kvstore.store.quotas.ops import REFUSE
from kvstore.store.results import LOCKED, OK, RevisionResult
from kvstore.store.txn.ops import Get, Prepare
from kvstore.store.write_batch import WriteBatch
from tests.compat.op_samples import golden
from tests.support.tablets import Tablet


def tagged(base: Any) -> Iterator[Any]:
    """The structs of all modules of the store that derive from `base` and have a code or name."""
    for found in pkgutil.walk_packages(kvstore.store.__path__, "kvstore.store."):
        for each in vars(importlib.import_module(found.name)).values():
            is_ours = isinstance(each, type) and issubclass(each, base) and each.__module__ == found.name
            if is_ours and each.__struct_config__.tag is not None:
                yield each


def test_every_op_has_its_own_spec_and_a_function_that_applies_it() -> None:
    assert set(tagged(BaseOp)) == {op.shape for op in OPS.values()} | {Get}
    for shape in tagged(BaseOp):
        assert OLDEST <= vars(shape)["SPEC"].level <= SUPPORTED


OUTSIDE_OF_QUOTAS = {
    "counters leases locks": "they have limits of their own",
    "redis": "the leader measures what a command has written",
    "restore standby EtcdRestore": "a copy must be whole",
    "SeparateValues SetLimits Seal EtcdAdvance Refuse IndexKeys IndexHolds": "they store no new value",
}
"""By the name of an op or of its package."""


def test_every_op_that_may_add_data_declares_what_it_puts() -> None:
    """`test_deletes.py` names the ops that a full disk accepts."""
    exempt = {name for names in OUTSIDE_OF_QUOTAS for name in names.split()}
    growing = [op.shape for op in OPS.values() if Runs.ON_FULL_DISK not in op.shape.SPEC.runs]
    silent = [{each.__name__, each.__module__.split(".")[2]} for each in growing if each.puts is BaseOp.puts]
    assert [names for names in silent if not names & exempt] == []
    assert exempt <= set().union(*silent)


def test_every_query_is_registered_and_has_its_methods() -> None:
    assert set(tagged(Query)) == {*QUERIES.values(), GetNewest}
    for shape in QUERIES.values():
        assert OLDEST <= shape.LEVEL <= SUPPORTED
        assert shape.answer is not Query.answer or shape.answer_in is not Query.answer_in
        if issubclass(shape, WaitingQuery):
            assert shape.topics is not WaitingQuery.topics
            assert shape.is_met is not WaitingQuery.is_met


@pytest.mark.slow
def test_importing_the_package_fills_the_tables() -> None:
    script = "from kvstore.store import ops, queries; print(len(ops.OPS), len(queries.QUERIES))"
    counts = subprocess.check_output([sys.executable, "-c", script], text=True).split()
    assert counts == [str(len(list(tagged(BaseOp))) - 1), str(len(list(tagged(Query))) - 1)]


def test_every_op_answers_with_its_declared_result() -> None:
    seen = set()
    for line in golden().values():
        command, result = (msgspec.msgpack.decode(bytes.fromhex(part)) for part in line.split(":")[:2])
        shape = OPS[command[1][0]].shape
        if result[0] == OK:
            seen.add(command[1][0])
            named = shape.result_of(result)
            msgspec.convert(
                msgspec.to_builtins(named, builtin_types=(bytes,)), shape.RESULT, builtin_types=(bytes,)
            )
            assert named.as_list() == result
    assert seen == OPS.keys() - {REFUSE}, "only that op always fails"


def test_the_ops_of_released_versions_run_where_they_always_did() -> None:
    """Replicas of different releases must refuse the same entries."""

    def refused(state: Runs) -> set[int]:
        return {code for code, op in OPS.items() if state not in op.shape.SPEC.runs and code <= 35}

    assert refused(Runs.IN_RESTORE) == {1, 2, 3, 4, 7, 9, 16, 17, 24}
    assert refused(Runs.IN_RECOVERY) == refused(Runs.IN_RESTORE) | {18, 19, 20}
    assert refused(Runs.ON_FULL_DISK) == {1, 3, 5, 7, 10, 13, 16, 17, 24, 28, 29, 32, 35}


def test_a_new_op_on_one_key_needs_only_a_struct_and_a_function(tablet: Tablet) -> None:
    class Touch(KeyOp[RevisionResult], frozen=True, tag=99):
        SPEC = Spec(level=SUPPORTED + 1)

    @applies(Touch)
    def apply_touch(batch: WriteBatch, op: Touch) -> RevisionResult:
        return RevisionResult(OK, batch.revision)

    try:
        command = commands.encode(None, [Touch(b"a")])
        assert commands.check(command) == [[99, b"a"]]
        assert commands.grows(command)
        assert commands.parts_of_level(SUPPORTED + 1) == (99,)
        assert tablet.run(Touch(b"a")) == [[OK, 0]]
        tablet.run(Prepare(b"t", tablet.clock_ms + 1000, [], [], [commands.put(b"a", b"")], [], None, False))
        assert tablet.run(Touch(b"a")) == [[LOCKED]]
    finally:
        del OPS[99]
        KEY_CODES.remove(99)


@pytest.mark.parametrize(
    "query", [7, [], [[]], ["later"], ["get"], ["get", "text"], ["scan", b"", None, {"later": True}]]
)
def test_a_query_that_this_release_does_not_know_is_refused(query: Any) -> None:
    with pytest.raises(InvalidArgument, match="does not know such a query"):
        queries.decode(msgspec.msgpack.encode(query))
