"""Tells systemd when a node has started: when it serves, or when waiting for that would not help.

A node that lacks its peers must count as started, because they may be started only after it.
"""

import math
from typing import Final

from kvstore.base.runtime import systemd
from kvstore.base.runtime.promises import sleep
from kvstore.node.health import JOIN_S
from kvstore.node.node import Node

POLL_S: Final = 0.1
PATIENCE_S: Final = {"caught_up": math.inf, "other_cores": 120.0}
"""How long a check of `/readyz` may fail before the node counts as started anyway. Checks that are not listed
get `JOIN_S`."""


async def report_start(node: Node) -> None:
    """Keeps systemd informed of the start, and returns when the node serves or stops."""
    runtime, reported = node.host.runtime, None
    failing_since: dict[str, float] = {}
    while reported != ("serving", True) and not node.health.is_leaving:
        now, failed = runtime.now(), [each for each in node.health.readiness() if not each.is_ok]
        is_opening = not node.is_ready and not node.boot.waiting_for()
        failing_since = {each.name: failing_since.get(each.name, now) for each in failed if not is_opening}
        is_stuck = any(now - since > PATIENCE_S.get(name, JOIN_S) for name, since in failing_since.items())
        status = f"waiting: {'; '.join(each.detail or each.name for each in failed)}" if failed else "serving"
        has_started = is_stuck or not failed
        if (status, has_started) != reported and systemd.report(status, has_started=has_started):
            reported = status, has_started
        await sleep(runtime, POLL_S)
