"""The sender of a request. The service layer authorizes each key, range and feature through it."""

from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass
from typing import Final

from kvstore.rules.access.grants import EVERYTHING, Rights, printable, required_grant


@dataclass(slots=True, eq=False, repr=False)  # a repr would show the token
class Caller:
    """A user and its rights. Each check calls `refuse` with the caller and the missing grant if the rights do
    not suffice. `refuse` raises, except in the mode `observe`."""

    name: str
    """The user's name; empty if the request is not authenticated."""
    rights: Rights
    refuse: Callable[[Caller, str], None]
    _: KW_ONLY
    address: str = ""
    authorization: str | None = None
    certificate_name: str = ""
    is_observed: bool = False
    """The cluster is in the mode `observe`: missing grants are logged, but no request is refused."""

    def read(self, key: bytes) -> None:
        if not self.rights.may_read(key):
            self.refuse(self, required_grant("read", key))

    def write(self, key: bytes, *, reads: bool = False) -> None:
        """With `reads`, also require the right to read, because the response reveals the key's old state."""
        if not self.rights.may_write(key):
            self.refuse(self, required_grant("write", key))
        if reads and not self.rights.may_read(key):
            self.refuse(self, required_grant("read", key))

    def read_range(self, start: bytes, end: bytes | None) -> tuple[bytes, ...]:
        """Authorize reading a range. Return the reserved prefixes in it that the result must leave out."""
        if not self.rights.may_read_range(start, end):
            self.refuse(self, _required_for_range("read", start, end))
        return () if self.is_observed else self.rights.hidden(start, end)

    def write_range(self, start: bytes, end: bytes | None) -> tuple[bytes, ...]:
        """Authorize writing a range. Return the reserved prefixes in it that must stay untouched."""
        if not self.rights.may_write_range(start, end):
            self.refuse(self, _required_for_range("write", start, end))
        return () if self.is_observed else self.rights.hidden(start, end)

    def lock(self, name: bytes) -> None:
        if not self.rights.may_lock(name):
            self.refuse(self, f"lock {printable(name)}")

    def queue(self, name: bytes) -> None:
        if not self.rights.may_queue(name):
            self.refuse(self, f"queue {printable(name)}".rstrip())

    def cache(self, name: str) -> None:
        if not self.rights.may_cache(name):
            self.refuse(self, f"cache {printable(name.encode())}")

    def database(self, number: int) -> None:
        """Require the grant for a Redis database."""
        if not self.rights.may_use_database(number):
            self.refuse(self, f"redis {number}")

    def use(self, feature: str) -> None:
        """Require a grant that has no scope, such as `admin` or `metrics`."""
        if not self.rights.may(feature):
            self.refuse(self, feature)


def joiner_name(node: str) -> str:
    """The caller's name for a request with the node's join token. User names never contain a space."""
    return f"node {node}"


def _required_for_range(kind: str, start: bytes, end: bytes | None) -> str:
    """The narrowest grant that covers the range."""
    if end is None:
        return kind
    last = end[:-1] + bytes((end[-1] - 1,)) if end[-1:] > b"\x00" else end[:-1]
    common = 0
    while common < min(len(start), len(last)) and start[common] == last[common]:
        common += 1
    return required_grant(kind, start[:common])


def _allow(caller: Caller, grant: str) -> None:
    """Refuse nothing."""


UNRESTRICTED: Final = Caller("", EVERYTHING, _allow)
"""The caller of every request while authentication is off."""
