"""The leader's sweep of dropped collections, on records in memory."""

from types import SimpleNamespace

from kvstore.ports.redis.service.sweeps import _Sweep
from kvstore.store.format.keys import HEAD
from kvstore.store.redis.space import prefix_of

SCAN_AHEAD = 100


def sweep(records):
    """Yields after each slice."""
    prefix = prefix_of(0)
    stored = HEAD + prefix

    def scan(start, end, skipped_max=None):
        start, end = start.removeprefix(stored), end.removeprefix(stored)
        while rows := records.scan(start, end, SCAN_AHEAD):
            yield from ((stored + key, value) for key, value, _ in rows)
            start = rows[-1][0] + b"\0"

    machine = SimpleNamespace(head=lambda key: None, engine=SimpleNamespace(scan=scan))
    running = _Sweep(SimpleNamespace(machine=machine), 1, prefix)
    while writes := running.next_slice(lambda: False):
        for key in writes:
            records.delete(key.removeprefix(prefix))
        records.commit()
        yield
