"""Every operation runs in a small store, and in stores that have ten times as much of one thing.

A port's `ROWS` group its operations by what their cost grows with. `reads:keys writes:value` says that they
read more if there are more keys, and write more if the value is larger. A row's label begins with the name of
its operation, which is the row's last request. Earlier requests only prepare it.

A row that has grown runs again, and the lower cost counts, because the first request may fill a cache.
"""

from collections import defaultdict

import pytest

from tests.sim.costs import etcd_port, http_port, redis_port
from tests.sim.costs.meter import MeteredNode, Size

PORTS = {"http": http_port, "etcd": etcd_port, "redis": redis_port}
TOLERATED = {
    "records read": ("reads", 300),
    "bytes read": ("reads", 20_000),
    "records written": ("writes", 300),
    "bytes written": ("writes", 20_000),
    "calls": ("calls", 1200),
}
"""A larger store has at least 1,800 more records or subscribers, or 45,000 more bytes in a value. A cost
may rise by a quarter and by these amounts, which allows for fuller blocks in an index."""


@pytest.mark.parametrize("port", PORTS.values(), ids=PORTS)
def test_every_operation_has_a_row_or_a_reason_to_have_none(port):
    covered = {label.split()[0] for rows in port.ROWS.values() for label in rows}
    exempt = {name for names in port.EXEMPT for name in names.split()}
    assert covered ^ exempt == set(port.operations())


@pytest.mark.slow
@pytest.mark.parametrize("port", PORTS.values(), ids=PORTS)
def test_a_cost_grows_with_exactly_what_its_row_declares(port):
    runs = {label: run for rows in port.ROWS.values() for label, run in rows.items()}
    cost_of = store_of(port, Size(), counts_calls=True)
    small = {label: cost_of(label, run) & cost_of(label, run) for label, run in runs.items()}
    grown = defaultdict(dict)
    for field, amount in Size()._asdict().items():
        cost_of = store_of(port, Size(**{field: 10 * amount}), counts_calls=field == "subscribers")
        for label, run in runs.items():
            if growth(field, small[label], first := cost_of(label, run)):
                grown[label] |= growth(field, small[label], first & cost_of(label, run))
    wrong = [
        f"{label}: declares [{declared}], has {grown[label]}"
        for declared, rows in port.ROWS.items()
        for label in rows
        if grown[label].keys() != set(declared.split())
    ]
    assert not wrong, "\n".join(wrong)


def growth(field, small, large):
    return {
        f"{verb}:{field}": f"{small[unit]} to {large[unit]} {unit}"
        for unit, (verb, tolerated) in TOLERATED.items()
        if large[unit] > 1.25 * small[unit] + tolerated
    }


def store_of(port, size, counts_calls):
    """Fills a node, and returns a function that runs a row there."""
    node = MeteredNode()
    caller = port.Caller(node, size)
    node.wait(lambda: node.machine.has_key_index and not node.machine.needs_separation())
    node.counts_calls = counts_calls

    def cost_of(label, run):
        run(caller)
        operation, cost = node.last
        assert operation == label.split()[0]
        return cost

    return cost_of
