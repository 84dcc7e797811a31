"""A name server that the test controls, and an address whose machine is gone."""

import socket
import threading
from collections import Counter
from contextlib import contextmanager


class Dns:
    """Replaces `getaddrinfo` for the names under `.test`. One without a record is silent until `close`."""

    def __init__(self, monkeypatch):
        self.records = {}
        self.before_answer = lambda: None
        self.running_max = Counter()
        """For each name that was asked, the most look-ups that ran at once."""
        self.threads = set()
        self.closed = threading.Event()
        self._running = Counter()
        self._lock = threading.Lock()
        self._real = socket.getaddrinfo
        monkeypatch.setattr(socket, "getaddrinfo", self._look_up)

    def close(self):
        self.closed.set()

    def _look_up(self, host, port, family=0, type=0, proto=0, flags=0):
        if not str(host).endswith((".test", ".test.")) or flags & socket.AI_NUMERICHOST:
            return self._real(host, port, family, type, proto, flags)
        addresses = self.records.get(host)
        self._count(host, 1)
        try:
            if addresses is None:
                self.closed.wait()
                raise socket.gaierror(socket.EAI_AGAIN, "no answer")
            self.before_answer()
            return [each for address in addresses for each in self._real(address, port, family, type, proto)]
        finally:
            self._count(host, -1)

    def _count(self, host, change):
        with self._lock:
            self.threads.add(threading.current_thread())
            self._running[host] += change
            self.running_max[host] = max(self.running_max[host], self._running[host])


@contextmanager
def dead_address(host, port):
    """Connecting to it hangs, because with a full backlog the kernel drops each first packet."""
    with socket.create_server((host, port), backlog=0), socket.socket() as filler:
        filler.connect((host, port))
        yield
