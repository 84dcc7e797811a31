"""Makes the client's late imports, by which short programs start faster, safe from interruptions.

An interrupted import can leave Python's import lock held, and the next import of any other thread then waits
for ever. So a thread that nothing interrupts loads the modules first.
"""

from __future__ import annotations

import sys
import threading
from contextlib import suppress
from functools import cache
from importlib import import_module

from kvstore.base.interruptions import Latch, try_start

IMPORT_S = 10.0
"""How long a caller waits for that thread. It may itself be importing a module that the thread needs."""
_OF_REQUESTS = (
    *("base64", "encodings.idna", "msgpack", "kvstore.core.placement", "kvstore.reserved"),
    *(".results", ".transport.probes", ".transport.resolver", ".transport.sites"),
)
"""What a request may import at any time, mostly while it holds a lock of the client."""
_has_prepared = False


def prepare_requests(is_routing: bool = False) -> None:
    """Load what requests need, once the client is used outside of the main thread. A routing client needs
    most of it anyway, and loads it at its first call. Threads that waited later would go on in any order."""
    global _has_prepared
    if not _has_prepared and (is_routing or threading.current_thread() is not threading.main_thread()):
        preload(*_OF_REQUESTS)
        _has_prepared = True


@cache
def preload(*names: str) -> None:
    """Call this before a late import. The names may be relative to `kvstore.client`."""

    def run() -> None:
        try:
            with suppress(ImportError):  # the caller's own import reports it
                for name in names:
                    import_module(name, __package__)
        finally:
            ended.set()

    ended = Latch()
    if not sys.is_finalizing() and try_start(
        threading.Thread(target=run, name="kvstore-imports", daemon=True)
    ):
        ended.wait(IMPORT_S)
