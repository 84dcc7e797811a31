"""Who asks, and the judgement of what it does: handlers name each key, range and feature that they touch."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvstore.access.grants import EVERYTHING, Rights, needed, shown


class Caller:
    """`refuse` is called with the caller and the grant that is missing, and raises unless the cluster only
    observes."""

    __slots__ = ("address", "authorization", "certificate_name", "is_observed", "name", "refuse", "rights")

    def __init__(
        self,
        name: str,
        rights: Rights,
        refuse: Callable[[Caller, str], None],
        *,
        address: str = "",
        authorization: str | None = None,
        certificate_name: str = "",
        is_observed: bool = False,
    ) -> None:
        self.name = name
        """Of the user; empty for a request that names nobody."""
        self.rights = rights
        self.refuse = refuse
        self.address = address
        self.authorization = authorization
        self.certificate_name = certificate_name
        self.is_observed = is_observed
        """Refusals are noted, and nothing is refused."""

    def read(self, key: bytes) -> None:
        if not self.rights.may_read(key):
            self.refuse(self, needed("read", key))

    def write(self, key: bytes, *, reads: bool = False) -> None:
        """`reads`: the answer, or whether it is done, tells of what was there."""
        if not self.rights.may_write(key):
            self.refuse(self, needed("write", key))
        if reads and not self.rights.may_read(key):
            self.refuse(self, needed("read", key))

    def read_range(self, start: bytes, end: bytes | None) -> tuple[bytes, ...]:
        """How keys of the range begin that must be left out."""
        if not self.rights.may_read_range(start, end):
            self.refuse(self, _needed_for_range("read", start, end))
        return () if self.is_observed else self.rights.hidden(start, end)

    def write_range(self, start: bytes, end: bytes | None) -> tuple[bytes, ...]:
        """As `read_range`."""
        if not self.rights.may_write_range(start, end):
            self.refuse(self, _needed_for_range("write", start, end))
        return () if self.is_observed else self.rights.hidden(start, end)

    def lock(self, name: bytes) -> None:
        if not self.rights.may_lock(name):
            self.refuse(self, f"lock {shown(name)}")

    def cache(self, name: str) -> None:
        if not self.rights.may_cache(name):
            self.refuse(self, f"cache {shown(name.encode())}")

    def use(self, feature: str) -> None:
        """`feature` is a grant without a scope."""
        if not self.rights.may(feature):
            self.refuse(self, feature)


def joiner_name(node: str) -> str:
    """Of the caller who shows the node's join token. No user's name has a blank."""
    return f"node {node}"


def _needed_for_range(kind: str, start: bytes, end: bytes | None) -> str:
    """The narrowest grant that holds the range."""
    if end is None:
        return kind
    last = end[:-1] + bytes((end[-1] - 1,)) if end[-1:] > b"\x00" else end[:-1]
    common = 0
    while common < min(len(start), len(last)) and start[common] == last[common]:
        common += 1
    return needed(kind, start[:common])


def _let(caller: Caller, grant: str) -> None:
    """Nobody is refused anything."""


UNRESTRICTED: Final = Caller("", EVERYTHING, _let)
"""Whoever asks while requests need no name."""
