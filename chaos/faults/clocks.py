"""Shifts the wall clock of running nodes with libfaketime. Their monotonic clocks are unaffected."""

import time
import urllib.request
from datetime import datetime, timedelta
from email.utils import parsedate_to_datetime
from pathlib import Path

from chaos.targets.local import LocalCluster

PLACES = ("/usr/lib/*/faketime", "/usr/lib/faketime", "/usr/local/lib/faketime", "/usr/lib64/faketime")
NOTICED_S = 5.0
CACHE_S = 1
"""How long libfaketime caches a node's clock file."""


class FakedClocks:
    """Gives each node of a cluster a wall clock that can be shifted. Create it before the nodes start."""

    def __init__(self, cluster: LocalCluster) -> None:
        library = find_library()
        assert library is not None, "see can_fake_clocks"
        self._cluster = cluster
        self._files = {name: cluster.directory / f"{name}.clock" for name in cluster.names}
        for name, file in self._files.items():
            self.move(name, 0)
            cluster.node_environment[name] |= {
                "LD_PRELOAD": str(library),
                "FAKETIME_TIMESTAMP_FILE": str(file),
                "FAKETIME_CACHE_DURATION": str(CACHE_S),
                "FAKETIME_DONT_FAKE_MONOTONIC": "1",
                # With this fix on, every timed wait of a thread returns at once, and the node spins.
                "FAKETIME_FORCE_MONOTONIC_FIX": "0",
            }

    def has(self, name: str) -> bool:
        """Whether the node's clock can be shifted. Nodes that joined later use the machine's clock."""
        return name in self._files

    def move(self, name: str, seconds: int) -> None:
        """Set the node's clock to the true time plus `seconds`."""
        self._files[name].write_text(f"{seconds:+d}")

    def is_moved(self, name: str, seconds: int) -> bool:
        """Wait until the node's Date header shows this offset. False on timeout."""
        deadline = time.monotonic() + NOTICED_S
        while time.monotonic() < deadline:
            if abs(self._offset_s(name) - seconds) < 60:
                return True
            time.sleep(0.1)
        return False

    def _offset_s(self, name: str) -> float:
        try:
            with urllib.request.urlopen(self._cluster.url(name, "/livez"), timeout=2.0) as reply:
                reported = parsedate_to_datetime(reply.headers["Date"])
        except OSError:
            return float("inf")
        return (reported - datetime.now(reported.tzinfo)) / timedelta(seconds=1)


def find_library() -> Path | None:
    for place in PLACES:
        for path in Path("/").glob(f"{place.lstrip('/')}/libfaketime.so.1"):
            return path
    return None


def can_fake_clocks() -> str | None:
    """The missing requirement, or None if clocks can be shifted on this machine."""
    return None if find_library() else "needs libfaketime"
