"""Which addresses of a backend's host name are tried, and in which order."""

import asyncio
import errno
import math
import socket
from typing import Final
from weakref import WeakValueDictionary

from kvstore.base.names import Name

PATIENCE_S: Final = 0.25
"""Once a look-up has run for this long, the last good addresses are used in place of its result."""
STALE_PATIENCE_S: Final = 2.0
"""The same for addresses older than `FRESH_S`, which the backend may have left long ago."""
FRESH_S: Final = 6.0
"""Steady traffic causes a look-up more often than this."""
ABANDONED_S: Final = 30.0
"""An address and port that refuses connections for this long, while no look-up succeeds, counts as abandoned
by its backend. Another service may get it next. If DNS calls the name unknown, one refusal is enough."""
PROBE_S: Final = 1.0
REFUSALS: Final = frozenset({errno.ECONNREFUSED, errno.EHOSTUNREACH})
"""Nothing listens at the port, or no machine has the address, as after the removal of a container."""


class BackendName:
    def __init__(self, loop: asyncio.AbstractEventLoop, host: str) -> None:
        self._loop = loop
        self._name = Name(loop, host, on_end=self._on_look_up)
        self._turn = -1
        self._stale_at_s = math.inf
        """Infinite while DNS fails, because a longer wait would not help then."""
        self._accepted_at_s: dict[tuple[str, int], float] = {}
        self._refused_since_s: dict[tuple[str, int], float] = {}
        self._probes: dict[tuple[str, int], asyncio.Task[None]] = {}
        self.abandoned: set[tuple[str, int]] = set()

    @property
    def is_pending(self) -> bool:
        return self._name.is_pending

    async def first_address(self, timeout_s: float) -> str:
        """Start or join a look-up, and return the address whose turn it is. If DNS is slow or fails, return
        a last good one within half of `timeout_s`. If there is none, the caller must limit the wait.

        Raises: OSError."""
        name = self._name
        name.join_or_begin()
        patience_s = PATIENCE_S if name.began_s < self._stale_at_s else STALE_PATIENCE_S
        await name.wait(name.began_s + min(patience_s, timeout_s / 2))
        # The resolver's first address shows which IP version works here. glibc sorts its answers, so they do
        # not rotate, and we rotate through the addresses of that version ourselves.
        is_ipv6 = ":" in name.addresses[0]
        candidates = sorted({each for each in name.addresses if (":" in each) == is_ipv6})
        self._turn += 1
        return candidates[self._turn % len(candidates)]

    def addresses(self, first: str) -> list[str]:
        """The last good addresses, beginning with `first` if it is still one of them."""
        return sorted(self._name.addresses, key=lambda each: each != first)

    async def wait(self, patience_s: float) -> None:
        """Wait until the latest look-up has ended, or has run for `patience_s`. Raises: OSError."""
        await self._name.wait(self._name.began_s + patience_s)

    def has_accepted(self, address: str, port: int, within_s: float) -> bool:
        return self._loop.time() < self._accepted_at_s.get((address, port), -math.inf) + within_s

    def on_accepted(self, address: str, port: int) -> None:
        self._accepted_at_s[address, port] = self._loop.time()
        self._refused_since_s.pop((address, port), None)

    def on_refused(self, address: str, port: int) -> None:
        if self._name.is_pending or self._name.error is not None:
            now_s = self._loop.time()
            if (address, port) not in self._refused_since_s:
                self._refused_since_s[address, port] = now_s
                if earlier := self._probes.get((address, port)):
                    earlier.cancel()
                self._probes[address, port] = self._loop.create_task(self._probe(address, port))
            is_unknown = getattr(self._name.error, "errno", None) == socket.EAI_NONAME
            if is_unknown or now_s - self._refused_since_s[address, port] >= ABANDONED_S:
                self.abandoned.add((address, port))

    async def _probe(self, address: str, port: int) -> None:
        """Dial an address that refuses connections again and again, until it accepts one or counts as
        abandoned.

        Rare requests alone would not show whether it has refused all the time. The next one might reach
        another service that has taken the address over."""
        for _ in range(math.ceil(ABANDONED_S / PROBE_S) + 1):
            await asyncio.sleep(PROBE_S)
            if (address, port) not in self._refused_since_s or (address, port) in self.abandoned:
                return
            try:
                async with asyncio.timeout(ABANDONED_S):
                    transport, _ = await self._loop.create_connection(asyncio.Protocol, address, port)
            except OSError as error:
                if error.errno in REFUSALS:
                    self.on_refused(address, port)
            else:
                transport.close()
                self.on_accepted(address, port)

    def _on_look_up(self) -> None:
        if self._name.error is not None:
            self._stale_at_s = math.inf
            return
        self._refused_since_s.clear()
        while self._probes:
            self._probes.popitem()[1].cancel()
        self.abandoned.clear()
        self._stale_at_s = self._loop.time() + FRESH_S
        found = self._name.addresses
        self._accepted_at_s = {place: at for place, at in self._accepted_at_s.items() if place[0] in found}


class Names:
    """Gives all URLs with the same host one `BackendName`, also across reloads."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._used: WeakValueDictionary[str, BackendName] = WeakValueDictionary()

    def of(self, host: str) -> BackendName:
        return self._used.setdefault(host, BackendName(self._loop, host))
