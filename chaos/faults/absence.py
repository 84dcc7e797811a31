"""A long absence: a node misses more than the others hold in memory, so they must read their logs from disk.

It writes 100 MiB each time, and is not part of `--nemesis all`.
"""

from contextlib import suppress

from chaos.faults.nemesis import Fault
from chaos.faults.processes import Kill
from kvstore.client import Client
from kvstore.errors import KvError

VALUE_BYTES = 512 << 10
VALUE_COUNT = 200


class Away(Kill):
    """SIGKILL of one node, which returns when the others have had to keep log segments for it."""

    kind = "away"

    def begin(self, now_s: float) -> Fault | None:
        fault = super().begin(now_s)
        if fault is not None:
            # Other faults may fail the writes. Then the fault has no effect.
            with Client(*self.cluster.client.values()) as client, suppress(KvError):
                for number in range(VALUE_COUNT):
                    client.put(f"filler/{number % 16}", self.rng.randbytes(VALUE_BYTES))
        return fault

    def has_taken_effect(self, fault: Fault) -> bool:
        return self._kept_bytes() > 0

    def end(self, fault: Fault, now_s: float) -> None:
        kept_bytes = self._kept_bytes()
        super().end(fault, now_s)
        fault.effects = min(fault.effects, kept_bytes)
        fault.proof = f"the others kept {kept_bytes >> 20} MiB of log"

    def _kept_bytes(self) -> int:
        byte_count = 0
        for name in self._healthy():
            with suppress(OSError):
                byte_count += int(self.cluster.metrics(name).get("kv_wal_kept_bytes", 0))
        return byte_count
