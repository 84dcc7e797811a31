"""Clients that increment counters while a test changes the cluster."""

import threading
import time
from collections import Counter

from kvstore.client import Client

THREADS = 4


class Load:
    """Threads that increment counters through one client. Every call must succeed."""

    def __init__(self, name: str, client: Client) -> None:
        self.counted: Counter[str] = Counter()
        self.failures: list[str] = []
        self._client = client
        self._is_over = threading.Event()
        self._threads = [
            threading.Thread(target=self._count, args=(f"{name}/{number}",)) for number in range(THREADS)
        ]
        for thread in self._threads:
            thread.start()

    def _count(self, key: str) -> None:
        while not self._is_over.wait(0.002):
            try:
                self._client.incr(key)
            except Exception as error:  # noqa: BLE001 - any failure at all is what must not happen
                self.failures.append(f"{type(error).__name__}: {error}")
            else:
                self.counted[key] += 1

    def wait_for_more(self, count: int) -> None:
        """Wait until the given number of further calls has succeeded, or a call has failed."""
        wanted = self.counted.total() + count
        while self.counted.total() < wanted and not self.failures:
            time.sleep(0.01)

    def end(self) -> None:
        self._is_over.set()
        for thread in self._threads:
            thread.join()
        self._client.close()
