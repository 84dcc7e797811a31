"""Many buyers of one event, each through a node of its own choice, over slow links."""

from collections.abc import Callable
from functools import partial
from itertools import permutations
from typing import Any, NamedTuple

import pytest

from tests.sim.stages.rivals import Rivals, rivals_in
from tests.sim.stages.script import Script

pytestmark = pytest.mark.slow

BUYERS = 18


class Sale(NamedTuple):
    slowest_share: float
    """How long the slowest purchase took, as a share of the whole sale."""
    entries_per_purchase: float


def sell(buy: Callable[[str, int, Any], None], *, shards: int, delay_s: float, rounds: int) -> Sale:
    """No purchase may fail."""
    script, times = Script(shards=shards), []
    script.start()
    script.run(1.0)
    names = script.cluster.config.node_ids()
    script.network.delays.update(dict.fromkeys(permutations(names, 2), delay_s))

    def shop(driver: Any, user: str) -> None:
        for number in range(rounds):
            began_at = script.world.now
            driver.transact(partial(buy, user, number))
            times.append(script.world.now - began_at)

    def buyer(rivals: Rivals, number: int) -> Any:
        driver = rivals.client(names[number % len(names)])
        driver.timeout_s = 30.0
        return driver.start(partial(shop, driver, f"u{number}"))

    def entry_count() -> int:
        return sum(replica.machine.applied for replica in script.process(names[0]).replicas())

    with rivals_in(script) as rivals:
        began_at, before = script.world.now, entry_count()
        for each in [buyer(rivals, number) for number in range(BUYERS)]:
            rivals.result(each)
    script.check()
    return Sale(max(times) / (script.world.now - began_at), (entry_count() - before) / len(times))


def test_commits_of_one_counter_are_served_in_order_through_any_node() -> None:
    def buy(user: str, number: int, txn: Any) -> None:
        txn.put(f"{user}/ticket/{number}", "")
        txn.incr("left", -1)
        txn.incr("till", 30)

    sale = sell(buy, shards=4, delay_s=0.01, rounds=6)
    assert sale.slowest_share < 0.55, "a buyer is overtaken again and again"
    assert sale.entries_per_purchase < 6, "commits spoil each other's tries"


def test_buyers_that_count_one_range_do_not_lock_each_other_out() -> None:
    def buy(user: str, number: int, txn: Any) -> None:
        if txn.count(prefix="seat/") < 1000:
            txn.put(f"seat/{user}/{number}", "")

    assert sell(buy, shards=8, delay_s=0.025, rounds=2).entries_per_purchase < 50
