"""Which vitals count as symptoms, and how long their penalties last."""

import pytest
from msgspec.structs import replace

from kvstore.placement.scores import BAD_LINK, FLAPPING, SLOW_DISK, Penalties, Symptom, symptoms
from kvstore.placement.vitals import Vitals

NODES = ("n1", "n2", "n3")
HEALTHY = {node: Vitals(1000, 500, 300) for node in NODES}
SLOW = {"sync_us": 90_000}


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"n1": SLOW}, {(SLOW_DISK, ("n1",))}),
        ({"n1": {"sync_us": 15_000}}, set()),
        ({"n1": {**SLOW, "lag_us": 30_000}}, set()),
        ({"n1": SLOW, "n2": SLOW}, set()),
        ({"n1": SLOW, "n2": {"sync_us": None}, "n3": {"sync_us": None}}, set()),
        ({"n2": {"unlinked": ("n1",)}}, {(BAD_LINK, ("n1", "n2"))}),
        ({"n2": {"unsteady": ("n1",)}}, set()),
        ({"n1": {"unsteady": ("n2",)}, "n2": {"unsteady": ("n1",)}}, {(BAD_LINK, ("n1", "n2"))}),
        ({"n2": {"unsteady": ("n1",)}, "n3": {"unsteady": ("n1",)}}, {(FLAPPING, ("n1",))}),
        ({node: {"unsteady": NODES} for node in NODES}, set()),
    ],
)
def test_only_a_node_that_stands_out_has_a_symptom(changes, expected) -> None:
    vitals = {node: replace(own, **changes.get(node, {})) for node, own in HEALTHY.items()}
    assert symptoms(vitals, NODES) == expected


def test_the_delay_doubles_up_to_a_bound_and_is_forgotten_after_an_hour() -> None:
    penalties, symptom, delays = Penalties(), Symptom(FLAPPING, ("n1",)), []
    for now in (*range(0, 7000, 1000), 10_000):
        penalties.note([symptom], now)
        delays.append(next(later for later in range(1000) if not penalties.in_force(now + later)))
    assert delays == [30, 60, 120, 240, 480, 960, 960, 30]
