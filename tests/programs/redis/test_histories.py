"""Short chaos runs through the Redis port. The long ones are in `tests/integration/test_mutants.py`.

Registers and counters are linearizable through the Redis port, and a queue loses, doubles and reorders
nothing.
"""

import asyncio

from chaos.checkers.linearizability import check
from chaos.history import History
from chaos.redis_caller import WORKLOADS as NAMES
from chaos.redis_caller import RedisCaller
from chaos.workloads import WORKLOADS
from tests.programs.redis.servers import PATIENCE_S
from tests.programs.running import WAIT_S

CALLERS = 4
OPERATIONS = 600


async def test_the_histories_of_registers_counters_and_queues_pass_their_checkers(server):
    history, workloads = History(), [WORKLOADS[name]() for name in NAMES]
    callers = [
        RedisCaller(number, {"node": server.address}, history, timeout_s=PATIENCE_S)
        for number in range(CALLERS * len(workloads))
    ]
    is_over = False

    async def go_on():
        enough = len(history.operations) + OPERATIONS
        async with asyncio.timeout(WAIT_S):
            while len(history.operations) < enough:
                await asyncio.sleep(0.01)

    async with asyncio.TaskGroup() as group:
        for caller, workload in zip(callers, workloads * CALLERS, strict=True):
            group.create_task(workload.client(caller, lambda: is_over, 0))
        await go_on()
        server.disturb()
        await go_on()
        is_over = True
    for workload in workloads:
        for read in workload.final_reads():
            await read(callers[0])
        assert workload.check(history.operations) == []
    for caller in callers:
        caller.close()
    assert check(history.operations).valid
    # The node repeats a command at the new leader, so its clients are never left in doubt.
    assert {(each.outcome, each.error) for each in history.operations} == {("ok", ""), ("conflict", "")}
    assert not any(caller.unexpected for caller in callers)
