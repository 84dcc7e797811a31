"""Holders that never stop trying. Outages must not count against their leases."""

import asyncio
from collections.abc import Sequence

from chaos.callers import Caller
from chaos.exchange import Lost, NotSent
from chaos.history import Operation
from chaos.workloads.base import IsOver, Workload
from chaos.workloads.lease import grant, is_done

TTL_S = 6.0
ATTEMPT_S = 1.0
PAUSE_S = 0.2


class Holder(Workload):
    """Each client renews one lease at all nodes, through all faults. No lease may end."""

    name = "holder"

    async def client(self, caller: Caller, is_over: IsOver, think_s: float) -> None:
        lease = f"held-{caller.number}"
        if not is_done(await grant(caller, lease, TTL_S)):
            return
        while not is_over():
            operation = caller.begin("hold", lease, None)
            statuses = await asyncio.gather(*(_renew(caller, node, lease) for node in caller.nodes))
            if 404 in statuses:
                caller.complete(operation, "conflict")
                return
            caller.complete(operation, "ok" if 200 in statuses else "unknown")
            await asyncio.sleep(PAUSE_S)

    def check(self, history: Sequence[Operation]) -> list[str]:
        lost = (each for each in history if each.kind == "hold" and each.outcome == "conflict")
        return [f"a living holder has lost the lease {each.key} at {each.invoked:.3f}" for each in lost]


async def _renew(caller: Caller, node: str, lease: str) -> int | None:
    connection = caller.connect(node)
    try:
        return (await connection.request("PUT", f"/v1/leases/{lease}/keepalive", {}, b"", ATTEMPT_S)).status
    except NotSent, Lost:
        return None
    finally:
        connection.close()
