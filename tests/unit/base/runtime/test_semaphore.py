"""The order in which waiters get a permit."""

from kvstore.base.runtime.promises import spawn
from kvstore.base.runtime.semaphore import Semaphore
from tests.support.api_node import ApiNode


def test_a_free_permit_goes_to_the_oldest_waiter_that_has_not_timed_out():
    runtime = ApiNode().runtime
    semaphore = Semaphore(runtime, 2)
    tries = [spawn(semaphore.acquire(runtime.now() + wait_s)) for wait_s in (1, 1, 1, 5, 5)]
    runtime.run(2)
    semaphore.release()
    runtime.run(5)
    assert [each.result() for each in tries] == [True, True, False, True, False]
    assert semaphore.held_count == 2


def test_permits_are_withdrawn_when_the_factor_falls():
    runtime, factor = ApiNode().runtime, 2
    semaphore = Semaphore(runtime, 1, lambda: factor)
    tries = [spawn(semaphore.acquire()) for _ in range(3)]
    factor = 1
    for is_served in (False, True):
        semaphore.release()
        runtime.run(1)
        assert [each.is_done for each in tries] == [True, True, is_served]
