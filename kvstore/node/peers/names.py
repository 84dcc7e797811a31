"""The host names of peers, for aiohttp. Its own resolver forgets a look-up when the dial times out, and runs
all look-ups in the event loop's small pool."""

import asyncio
import socket
from collections.abc import Iterable

from aiohttp.abc import AbstractResolver, ResolveResult

from kvstore.base.names import Name, is_address


class PeerNames(AbstractResolver):
    """Call `look_up` before each dial. aiohttp then gets the last good addresses, and races them."""

    def __init__(self) -> None:
        self._names: dict[str, Name] = {}
        self._passed: dict[str, str] = {}
        """For each host, the address that came first in the latest dial that failed."""

    async def look_up(self, address: str, timeout_s: float) -> str | None:
        """Start or join a look-up for `host:port`, and wait until it has ended or has run for `timeout_s`.
        Returns the address that is dialled first, or None if the host is no name. Raises OSError if the host
        has no addresses by then."""
        if is_address(host := _host_of(address)):
            return None
        loop = asyncio.get_running_loop()
        # The flag omits the query for IPv6 on a machine without it. Some name servers ignore that query.
        name = self._names.setdefault(host, Name(loop, host, socket.AI_ADDRCONFIG))
        name.join_or_begin()
        try:
            async with asyncio.timeout(None if name.addresses else timeout_s):
                await name.wait(name.began_s + timeout_s)
        except TimeoutError:
            raise OSError("the look-up of its name takes too long") from None
        return self._in_order(host)[0]

    def pass_over(self, address: str, first: str) -> None:
        """After a failed dial, begin later ones with the address that follows `first`. Otherwise an address
        that accepts connections and then fails would win every race."""
        self._passed[_host_of(address)] = first

    def keep_only(self, addresses: Iterable[str]) -> None:
        hosts = set(map(_host_of, addresses))
        self._names = {host: name for host, name in self._names.items() if host in hosts}
        self._passed = {host: each for host, each in self._passed.items() if host in hosts}

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        return [
            ResolveResult(hostname=host, host=each, port=port, family=family, proto=0, flags=0)
            for each in self._in_order(host)
        ]

    async def close(self) -> None: ...

    def _in_order(self, host: str) -> list[str]:
        name = self._names.get(host)
        if name is None or not (addresses := name.addresses):
            raise OSError("its name stands for no address")
        passed = self._passed.get(host)
        start = addresses.index(passed) + 1 if passed in addresses else 0
        return addresses[start:] + addresses[:start]


def _host_of(address: str) -> str:
    """In lower case, as aiohttp passes it to `resolve`."""
    return address.rpartition(":")[0].strip("[]").lower()
