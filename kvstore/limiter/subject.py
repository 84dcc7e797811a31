"""Who asks, and the name under which a policy counts them."""

from __future__ import annotations

import re
from hashlib import sha256
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Any, Final, Literal, get_args

import msgspec

from kvstore.documents import shown
from kvstore.errors import InvalidArgument
from kvstore.patterns import canonical, canonical_path

Identity = Literal["user", "key", "ip", "endpoint", "all"]
IDENTITIES: Final[tuple[Identity, ...]] = get_args(Identity)
Address = IPv4Address | IPv6Address

NAME_CHARS_MAX: Final = 200
"""A longer name is counted by its hash, so that no caller can be too long to be counted."""
MOUNTED: Final = "? under "
"""`GET /api/hello? under /api` is `/hello` of an application that is mounted at `/api`. No request target
contains this text, and a node that does not know it drops it as a query."""
_HASHED: Final = re.compile(r"sha256:[0-9a-f]{64}", re.ASCII)


class Caller(msgspec.Struct, frozen=True):
    """What is known of who asks. Made by `caller`."""

    user: str | None = None
    key: str | None = None
    """As `sha256:` and 64 hexadecimal digits."""
    address: Address | None = None
    endpoint: str | None = None
    """In canonical form, and without the prefix at which its application is mounted."""
    tier: str | None = None
    full_endpoint: str | None = None
    """The endpoint with that prefix, if there is one."""


def caller(
    user: str | None = None,
    key: str | None = None,
    ip: str | None = None,
    endpoint: str | None = None,
    tier: str | None = None,
) -> Caller:
    """`endpoint` is like `POST /api/x`; `key` is an API key in clear, or hashed already. Raises
    `InvalidArgument`."""
    endpoint, full_endpoint = read_endpoint(endpoint) if endpoint else (None, None)
    return Caller(
        user or None,
        hashed_key(key) if key else None,
        parse_address(ip) if ip else None,
        endpoint,
        tier or None,
        full_endpoint,
    )


def read_endpoint(text: str) -> tuple[str, str | None]:
    """The canonical endpoint as its application routes it and, if that is mounted, with its prefix."""
    text, _, root = text.partition(MOUNTED)
    full = canonical(text)
    if root:
        method, slash, rest = full.partition("/")
        path, root = slash + rest, canonical_path(root).rstrip("/")
        if root and f"{path}/".startswith(f"{root}/"):
            return method + (path[len(root) :] or "/"), full
    return full, None


def subject_of(identity: Identity, caller: Caller) -> str | None:
    """The name of one identity of a caller, None if it is not known. An endpoint is named by its pattern,
    where there is one."""
    match identity:
        case "user":
            name = caller.user
        case "key":
            name = caller.key
        case "ip":
            name = None if caller.address is None else _counted_address(caller.address)
        case "endpoint":
            name = caller.endpoint
            if name is not None and name.startswith("HEAD /"):
                name = f"GET{name[4:]}"  # the same handler runs for both
        case "all":
            return "all"
    return None if name is None else named(identity, name)


def parse_subject(given: Any) -> str:
    """The subject that people write as `user:ann`, or as a list for policies that count by several."""
    parts = given if isinstance(given, list) and 0 < len(given) <= len(IDENTITIES) else [given]
    return "\0".join(map(_part_of, parts))


def _part_of(given: Any) -> str:
    kind, _, name = given.partition(":") if isinstance(given, str) else ("", "", "")
    if kind == "all" and not name:
        return "all"
    if not name or kind not in IDENTITIES:
        raise InvalidArgument(
            f'subject must be like "user:ann", "key:…", "ip:203.0.113.7", "endpoint:/api/*" or "all", '
            f"got {shown(given)}",
            field="subject",
        )
    if kind == "endpoint":
        return named(kind, name)
    found = subject_of(kind, caller(**{kind: name.partition("/")[0] if kind == "ip" else name}))
    assert found is not None, "a name that is given is known"
    return found


def named(kind: str, name: str) -> str:
    """`user:ann`. Parts of a subject are joined by NUL, which is in none of them."""
    if len(name) > NAME_CHARS_MAX or "\0" in name:
        name = _sha256(name)
    return f"{kind}:{name}"


def hashed_key(key: str) -> str:
    return key if _HASHED.fullmatch(key) else _sha256(key)


def _sha256(text: str) -> str:
    return "sha256:" + sha256(text.encode("utf-8", "surrogatepass")).hexdigest()


def parse_address(text: str) -> Address:
    """An address without a port or zone. IPv4 in IPv6 form is IPv4."""
    try:
        address = ip_address(text.strip().partition("%")[0])
    except ValueError:
        raise InvalidArgument(
            f'ip must be an address like "203.0.113.7" or "2001:db8::1", got {text!r:.80}', field="ip"
        ) from None
    return (address.ipv4_mapped or address) if isinstance(address, IPv6Address) else address


def _counted_address(address: Address) -> str:
    """One subscriber of IPv6 has a /64 at least."""
    if isinstance(address, IPv4Address):
        return str(address)
    return f"{IPv6Address(int(address) >> 64 << 64)}/64"
