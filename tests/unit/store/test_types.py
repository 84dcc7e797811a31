"""The type checker follows a result and an answer from the store to the caller."""

import re
import subprocess
import sys

import pytest

from tests.support.releases import PROJECT

pytestmark = pytest.mark.slow

PROGRAM = """
from kvstore.node.replication.calls import ReadCall, WriteCall
from kvstore.store.engine.interface import Engine
from kvstore.store.format.records import Meta
from kvstore.store.kv.ops import DeleteRange, DeleteResult, Put, PutResult
from kvstore.store.kv.queries import CountPage, Revision, Revisions, Scan
from kvstore.store.machine import Machine
from kvstore.store.ops import applies
from kvstore.store.queries import Query
from kvstore.store.results import KEY_NOT_FOUND, OK, Refusal
from kvstore.store.slices import Steps
from kvstore.store.write_batch import WriteBatch

@applies(Put)
def correct(batch: WriteBatch, op: Put) -> PutResult | Refusal:
    return PutResult(OK, 1, 1, True, None) if op.value else Refusal([KEY_NOT_FOUND])

@applies(Put)
def lacks_a_field(batch: WriteBatch, op: Put) -> PutResult:
    return PutResult(OK, 1, 1, True)  # call-arg

@applies(Put)
def returns_a_list(batch: WriteBatch, op: Put) -> PutResult | Refusal:
    return [OK, 1, 1, True, None]  # return-value

@applies(Put)  # arg-type
def has_the_result_of_another_op(batch: WriteBatch, op: Put) -> DeleteResult:
    return DeleteResult(OK, 1, 0, None)

@applies(DeleteRange)  # arg-type
def has_it_after_a_pause(batch: WriteBatch, op: DeleteRange) -> Steps[DeleteResult]:
    yield
    return DeleteResult(OK, 1, 0, None)

class HasAnotherAnswer(Query[Revisions], frozen=True):
    def answer(self, engine: Engine, meta: Meta) -> CountPage:  # override
        return CountPage(0, False, 1, None)

def read(machine: Machine, write: WriteCall, call: ReadCall[Revisions]) -> None:
    print(machine.query(Revision()).newest)
    print(machine.query(Revision()).latest)  # attr-defined
    print(machine.query(call.query).latest)  # attr-defined
    print(machine.query(Scan(b"", None, {})).rows[0].name)  # attr-defined
    print(write.query)  # attr-defined
"""
"""A comment names the error that mypy must report for its line."""


def test_mypy_refuses_wrong_results_and_answers_and_accepts_right_ones(tmp_path):
    (program := tmp_path / "program.py").write_text(PROGRAM)
    checked = subprocess.run(
        [sys.executable, "-m", "mypy", program], cwd=PROJECT, capture_output=True, text=True, check=False
    )
    found = re.findall(r"(?m)program\.py:(\d+): error: .*\[([a-z-]+)\]$", checked.stdout)
    lines = enumerate(PROGRAM.splitlines(), 1)
    assert found == [(str(at), line.split("# ")[1]) for at, line in lines if "# " in line], checked
