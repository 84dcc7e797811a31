"""Finds the client address of a request: the rightmost hop that is not a trusted proxy."""

from collections.abc import Iterable
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network
from typing import NamedTuple

from kvstore.rules.limits.subject import PLAIN_IPV4

type Network = IPv4Network | IPv6Network


class Hops(NamedTuple):
    """The addresses through which a request came."""

    caller: str
    text: str
    """The caller and the trusted proxies after it, as a value for X-Forwarded-For."""
    is_trusted: bool
    """Whether the last hop, our direct peer, is a trusted proxy."""


class Callers:
    def __init__(self, trusted: Iterable[Network] = ()) -> None:
        self._trusted = tuple(trusted)
        self.peer = lru_cache(4096)(self._peer)
        """A cached function that returns the `Hops` for a connection's address, ignoring X-Forwarded-For."""

    def behind(self, peer: Hops, forwarded_for: str) -> Hops:
        """Return the hops from the X-Forwarded-For header of a trusted `peer`. Entries to the left of the
        caller are dropped, because the caller could have forged them."""
        if PLAIN_IPV4.fullmatch(forwarded_for):  # a single hop is the caller, whether it is trusted or not
            return Hops(forwarded_for, f"{forwarded_for}, {peer.caller}", True)
        caller, hops = peer.caller, [peer.caller]
        for hop in reversed(forwarded_for.split(",")):
            address = plain_address(hop)
            if (parsed := _parsed(address)) is None:
                break  # entries to the left of a malformed one cannot be trusted
            caller = address
            hops.append(address)
            if not self._is_trusted(parsed):
                break
        return Hops(caller, ", ".join(reversed(hops)), True)

    def _peer(self, address: str) -> Hops:
        address = plain_address(address)
        return Hops(address, address, self._is_trusted(_parsed(address)))

    def _is_trusted(self, address: IPv4Address | IPv6Address | None) -> bool:
        return address is not None and any(address in network for network in self._trusted)


def plain_address(text: str) -> str:
    """Strip port, brackets and zone, and convert an IPv4-mapped IPv6 address to IPv4."""
    text = text.strip().strip('"')
    if text.startswith("["):
        text = text[1:].partition("]")[0]
    elif text.count(":") == 1:
        text = text.partition(":")[0]
    text = text.partition("%")[0]
    if text.lower().startswith("::ffff:") and "." in text:
        return text[7:]
    return text


def _parsed(text: str) -> IPv4Address | IPv6Address | None:
    try:
        return ip_address(text)
    except ValueError:
        return None


def network_of(text: str) -> Network:
    """Parse a network like `10.0.0.0/8`, or a single address. Raises ValueError."""
    return ip_network(text, strict=False)
