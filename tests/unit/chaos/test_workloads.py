"""Workloads are discovered from their files, and each workload is complete."""

import pkgutil
from collections import Counter
from collections.abc import Sequence

import pytest

import chaos.workloads
from chaos.checkers.linearizability import check
from chaos.history import Operation
from chaos.run import Outcome, Plan, evaluate
from chaos.workloads import WORKLOADS, Workload


def test_every_file_of_the_folder_is_a_workload_of_its_name() -> None:
    files = {module.name for module in pkgutil.iter_modules(chaos.workloads.__path__)}
    assert files - {"base", "keys"} == set(WORKLOADS)


@pytest.mark.parametrize("name", sorted(WORKLOADS))
def test_a_workload_says_what_it_does_and_finds_nothing_in_an_empty_history(name: str) -> None:
    assert WORKLOADS[name].__doc__
    assert WORKLOADS[name]().check([]) == []


def test_operations_that_the_checker_does_not_know_are_left_to_the_workload() -> None:
    assert check([Operation(0, "lock", "k", None, 0, 1, "ok", {"holder": 1})]).valid


def test_what_a_workload_finds_is_a_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    class TwoHolders(Workload):
        def check(self, history: Sequence[Operation]) -> list[str]:
            return [f"{len(history)} holders"]

    monkeypatch.setitem(WORKLOADS, "holders", TwoHolders)
    plan = Plan(workload="holders", nemeses=(), faults_s=1, seed=1)
    history = [Operation(0, "lock", "k", None, 0, 1, "ok"), Operation(1, "lock", "k", None, 2, 3, "ok")]
    outcome = Outcome(plan, history, [], [], check(history), {}, Counter())
    evaluate(outcome)
    assert outcome.wrong == ["2 holders"]


@pytest.mark.parametrize(
    ("totals", "count"), [((5, 5), 0), ((7, 7), 0), ((5, 10), 1), ((7, 5), 1), ((2, 2), 1), ((10, 10), 1)]
)
def test_payments_must_equal_the_orders(totals: tuple[int, int], count: int) -> None:
    orders = [Operation(0, "order", "", 5, outcome="ok"), Operation(0, "order", "", 2)]
    workload, end = WORKLOADS["payments"](), Operation(0, "totals", "", outcome="ok", result=totals)
    assert len(workload.check([*orders, end])) == count
    assert workload.doubts(orders)


@pytest.mark.parametrize(
    ("kind", "key", "right", "wrong"),
    [
        ("count", "f/", {"count": 1}, {"count": 2}),
        ("touch", "f/1", False, True),
        ("touch", "f/2", True, False),
    ],
)
def test_counts_and_touches_must_match_the_writes(kind: str, key: str, right: object, wrong: object) -> None:
    writes = [
        Operation(0, *each, outcome="ok") for each in (("put", "f/1"), ("put", "f/2"), ("delete", "f/1"))
    ]
    good, bad = (Operation(0, kind, key, outcome="ok", result=result) for result in (right, wrong))
    workload = WORKLOADS["touch"]()
    assert not workload.check([*writes, good])
    assert workload.check([*writes, bad])
    assert not workload.check([*writes, Operation(0, "put", "f/3"), bad])
