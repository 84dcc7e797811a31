"""The checker of periodic jobs finds each kind of violation."""

import pytest

from chaos.checkers.schedules import check_schedules
from chaos.history import Operation
from kvstore.service.coordination.slots import time_text


def jobs(*ends):
    items = [{"id": at, "value": " ".join(map(time_text, each))} for at, each in enumerate(ends)]
    return Operation(0, "periodic_jobs", "q", outcome="ok", result={"items": items, "next": None})


def declared(slot_s, item_id=None, sent_s=None):
    """A request of 0.2 s, whose node's clock was a tenth of a second past the slot."""
    answer = {
        "id": item_id,
        "last_slot": time_text(slot_s),
        "next_slot": time_text(slot_s + 1),
        "due_in_ms": 900,
    }
    return Operation(0, "declare", "q", sent_s or slot_s, 5.0, 5.2, "ok", answer)


@pytest.mark.parametrize(
    ("history", "violation"),
    [
        ([declared(1, 0), declared(1), jobs((1, 1), (2, 4), (5, 5))], None),
        ([jobs((1, 2), (2, 2))], "slot 2 was put twice"),
        ([jobs((1, 1), (3, 3))], "slot 2 is in no job"),
        ([declared(2), jobs((1, 1))], "slot 2 is in no job"),
        ([declared(1, 7), jobs((1, 1))], "is there 0 times"),
        ([declared(2), jobs((1, 1), (2, 3))], "slot 2 was missed"),
        ([declared(1, sent_s=2), jobs((1, 1), (2, 3))], None),  # The node's clock is behind.
    ],
)
def test_a_history_gets_its_verdict(history, violation):
    assert [violation in each for each in check_schedules(history)] == ([True] if violation else [])
