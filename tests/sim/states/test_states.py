"""Every public operation, in every state of the store and after it, on whole nodes.

Each row is prepared twice while the store is healthy. One copy runs in the state, and must see what
`table.py` says. The other runs after the state, and must work. A row's label begins with its operation.
"""

import asyncio
import re
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack

import pytest

from kvstore.client import AsyncClient, Client
from kvstore.errors import KvError, OutcomeUnknown
from tests.sim.states import etcd_port, http_port, programs, redis_port
from tests.sim.states.calls import outcome_in
from tests.sim.states.table import BUSY, DOWN, LOADS, OK, RULE, STATES, WAITS
from tests.support import store_states
from tests.support.either_client import client_of
from tests.support.live_cluster import LiveCluster
from tests.support.processes import until

PORTS = {"http": http_port, "etcd": etcd_port, "redis": redis_port}
EACH_STATE = [pytest.param(each, marks=() if each == "full" else pytest.mark.slow) for each in STATES]
SILENCE_S = 14.0
"""A request to a port counts as waiting after this much virtual time."""
SHORT_S, LONG_S = 0.5, 60.0
"""The timeout of a client whose call must run out of time, and of all others."""


@pytest.fixture(autouse=True)
def _old_leases(monkeypatch):
    """The rows' leases are so new that their renewals would need no write."""
    monkeypatch.setattr("kvstore.node.leases.keepalive.is_worth_renewing", lambda *_: True)


def rows_of(*groups):
    return {
        label: (kind, row) for group in groups for kind, rows in group.items() for label, row in rows.items()
    }


def cluster_for(state):
    return LiveCluster(3 if state == "no majority" else 1)


def entered(state, cluster):
    return getattr(store_states, state.replace(" ", "_"))(cluster)


def prepare_twice(rows, prepare):
    return [
        {
            label: prepare(label, row, f"{store_states.PREFIX}{number}{copy}")
            for number, (label, (_, row)) in enumerate(rows.items())
        }
        for copy in "ab"
    ]


def check(rows, state, during, after):
    wrong = [
        f"{label}: {during[label]} and then {after[label]}, expected {kind.seen_in(state)}"
        for label, (kind, _) in rows.items()
        if (during[label], after[label]) != (kind.seen_in(state), OK)
    ]
    assert not wrong, "\n".join(wrong)


@pytest.mark.parametrize("module", [*PORTS.values(), programs], ids=[*PORTS, "python"])
def test_every_operation_has_a_row_or_a_reason_to_have_none(module):
    rows = rows_of(*(group for name, group in vars(module).items() if name.endswith("ROWS")))
    exempt = {name for names in module.EXEMPT for name in names.split()}
    assert {re.split("[ ,]", label)[0] for label in rows} ^ exempt == set(module.operations())


@pytest.mark.parametrize("state", EACH_STATE)
@pytest.mark.parametrize("port", PORTS.values(), ids=PORTS)
def test_a_port_answers_as_the_table_says(port, state):
    def send_all(requests):
        world, polls = cluster._world, {}
        for label, send in requests.items():
            polls[label] = send()
            world.run_until(world.now + 0.01)
        world.run_while(lambda: not all(poll() for poll in polls.values()), limit_s=SILENCE_S, every_s=0.5)
        return {label: (poll() or [WAITS])[0] for label, poll in polls.items()}

    rows = rows_of(port.ROWS)
    with cluster_for(state) as cluster:
        cluster.stop_clock()
        first, second = cluster._call(
            lambda: prepare_twice(rows, lambda _, row, name: row(port.Caller(cluster, name)))
        )
        with entered(state, cluster):
            during = cluster._call(lambda: send_all(first))
        check(rows, state, during, cluster._call(lambda: send_all(second)))


async def end_watches():
    """Those of the limiters, caches and flags that the rows have made."""
    tasks = [each for each in asyncio.all_tasks() if each.get_name() == "kvstore-following"]
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


def outcome_of(run, expected):
    """A circuit breaker closes only after a while, and a stalled machine can open it."""
    deadline = time.monotonic() + LONG_S
    try:
        while (result := run()) is RULE and expected is OK and time.monotonic() < deadline:
            time.sleep(0.05)
    except KvError as error:
        # If one attempt has timed out, the client cannot vouch for the refusal of another.
        cause = error.__cause__ if isinstance(error, OutcomeUnknown) else None
        outcome = outcome_in(getattr(cause, "code", error.code), http_port.OUTCOMES)
        return BUSY if (outcome, expected) == (DOWN, BUSY) else outcome
    return result if result is RULE or result is LOADS else OK


@pytest.mark.parametrize("state", EACH_STATE)
@pytest.mark.parametrize("client", [Client, pytest.param(AsyncClient, marks=pytest.mark.slow)])
def test_a_program_sees_what_the_table_says(client, state, caplog):
    rows = rows_of(programs.ROWS, programs.BLOCKING_ROWS if client is Client else programs.ASYNC_ROWS)
    expected, names = {label: kind.seen_in(state) for label, (kind, _) in rows.items()}, {}
    late = [label for label in rows if expected[label] in (DOWN, BUSY, WAITS, RULE)]

    def prepare(label, row, name):
        names.setdefault(label, name)
        return row(programs.Program(cluster, hasty if label in late else patient, name, cleanup))

    def seen(label, running):
        if expected[label] is not WAITS:
            wait([running], LONG_S)
        elif state != "no majority":  # There the node itself keeps the request waiting.
            until(lambda: running.done() or f"'{names[label]}' failed, and goes on" in caplog.text)
        return running.result() if running.done() else WAITS

    with cluster_for(state) as cluster, ThreadPoolExecutor(len(rows)) as threads, ExitStack() as cleanup:
        hasty, patient = (
            cleanup.enter_context(client_of(client, *cluster.endpoints, timeout=LONG_S)) for _ in "12"
        )
        for kv in (hasty, patient) if client is AsyncClient else ():
            cleanup.callback(kv.run, end_watches)
        first, second = prepare_twice(rows, prepare)
        with entered(state, cluster):
            hasty._driver.timeout_s = SHORT_S
            running = {label: threads.submit(outcome_of, first[label], expected[label]) for label in late}
            during = {label: seen(label, each) for label, each in running.items()}
            during |= {
                label: outcome_of(first[label], expected[label]) for label in rows if label not in late
            }
            hasty._driver.timeout_s = LONG_S
        after = {
            label: running[label].result(LONG_S) if during[label] is WAITS else outcome_of(second[label], OK)
            for label in rows
        }
        check(rows, state, during, after)
