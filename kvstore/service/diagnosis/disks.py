"""What takes the disk of each machine."""

from collections import Counter
from collections.abc import Mapping
from typing import Final, TypedDict

from kvstore.types import NodeId, machine_of
from kvstore.wire.peer import Measures

METRICS: Final = ("kv_disk_used_bytes",)
"""The metrics that this module reads."""


class DiskUse(TypedDict):
    """Estimates of what takes a machine's disk."""

    live_bytes: int
    history_bytes: int
    log_bytes: int


def disk_uses(measures: Mapping[NodeId, Measures]) -> dict[str, DiskUse]:
    """Adds up the cores of each machine."""
    used: dict[str, Counter[str]] = {}
    for node in sorted(measures):
        for name, labels, byte_count in measures[node].series:
            if name in METRICS:
                used.setdefault(machine_of(node), Counter())[labels["kind"]] += int(byte_count)
    return {
        machine: DiskUse(live_bytes=each["live"], history_bytes=each["history"], log_bytes=each["log"])
        for machine, each in used.items()
    }
