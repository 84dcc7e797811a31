"""The part of a node's metrics that it reports to a node that answers `/v1/overview`."""

import time
from collections import defaultdict
from typing import Final

from kvstore.node.telemetry.metrics import NodeMetrics
from kvstore.service.diagnosis import checks, disks, load
from kvstore.wire.peer import Measures

_NAMES: Final = frozenset((*checks.METRICS, *disks.METRICS, *load.METRICS, "kv_storage_size_bytes"))
_OBSERVING: Final = frozenset(
    (
        "overview",
        "overview_metrics",
        "activity",
        "audit",
        "quotas",
        "console",
        "console_file",
        "info",
        "livez",
        "readyz",
        "metrics",
    )
)
"""Routes that only observe the node. They would be all that an idle cluster shows."""
_WAITING: Final = frozenset(("lock", "campaign"))
"""Routes whose duration is the time in a queue, and says nothing about the node."""
_SUMMED_OVER: Final = frozenset(("op", "route", "method", "code", "command"))


def measures_of(metrics: NodeMetrics) -> Measures:
    """Requests are added up over their routes, so that the report stays small."""
    sums = defaultdict[tuple[str, tuple[tuple[str, str], ...]], float](float)
    for name, labels, value, *_ in metrics.select(_NAMES):
        if labels.get("op", labels.get("route")) not in _OBSERVING and labels.get("route") not in _WAITING:
            summed = _SUMMED_OVER if name.startswith(load.METRICS) else ()
            sums[name, tuple(each for each in labels.items() if each[0] not in summed)] += value
    series = tuple((name, dict(labels), value) for (name, labels), value in sums.items())
    return Measures(time.time(), series)  # noqa: TID251 - the nodes' wall clocks are compared
