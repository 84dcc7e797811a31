"""The caller of a rate-limited request, and the subjects (like `user:ann`) under which it is counted."""

import re
from hashlib import sha256
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Any, Final, Literal, get_args

import msgspec

from kvstore.errors import InvalidArgument
from kvstore.rules.documents import shown
from kvstore.rules.patterns import canonical, canonical_path, caseless

IdentityKind = Literal["user", "key", "ip", "endpoint", "all"]
IDENTITIES: Final[tuple[IdentityKind, ...]] = get_args(IdentityKind)
type Address = IPv4Address | IPv6Address

NAME_CHARS_MAX: Final = 200
"""The longest name that is kept as it is. Longer names are hashed, so that they still fit into a subject."""
MOUNTED: Final = "? under "
"""The separator between an endpoint and its mount point: `GET /api/hello? under /api` is `/hello` of an
application mounted at `/api`. No real request target contains this text."""
_HASHED: Final = re.compile(r"sha256:[0-9a-f]{64}", re.ASCII)
_OCTET: Final = r"(?:1[0-9][0-9]|2[0-4][0-9]|25[0-5]|[1-9]?[0-9])"
PLAIN_IPV4: Final = re.compile(r"\.".join([_OCTET] * 4))
"""An IPv4 address in its canonical form. Matching it is many times as fast as parsing it with `ipaddress`."""


class Caller(msgspec.Struct, frozen=True):
    """The normalized facts about the sender of a request. Create it with `caller`."""

    user: str | None = None
    key: str | None = None
    """The hash of the API key: `sha256:` and 64 hexadecimal digits."""
    address: Address | None = None
    endpoint: str | None = None
    """In canonical form, caseless, and without the prefix at which the application is mounted."""
    tier: str | None = None
    full_endpoint: str | None = None
    """The endpoint including the mount prefix. None if the application is not mounted at a prefix."""


def caller(
    user: str | None = None,
    key: str | None = None,
    ip: str | None = None,
    endpoint: str | None = None,
    tier: str | None = None,
) -> Caller:
    """Normalize the facts about a request. `endpoint` is like `POST /api/x`. `key` is an API key, plain or
    hashed. Raises: InvalidArgument."""
    endpoint, full_endpoint = read_endpoint(endpoint) if endpoint else (None, None)
    return Caller(
        user or None,
        hashed_key(key) if key else None,
        parse_address(ip) if ip else None,
        endpoint and caseless(endpoint),
        tier or None,
        full_endpoint and caseless(full_endpoint),
    )


def read_endpoint(text: str) -> tuple[str, str | None]:
    """Returns the canonical endpoint without its mount prefix, and with it (None if there is no prefix)."""
    text, _, root = text.partition(MOUNTED)
    full = canonical(text)
    if root:
        method, slash, rest = full.partition("/")
        path, root = slash + rest, canonical_path(root).rstrip("/")
        if root and f"{path}/".startswith(f"{root}/"):
            return method + (path[len(root) :] or "/"), full
    return full, None


def subject_of(identity: IdentityKind, caller: Caller) -> str | None:
    """One identity of the caller, like `user:ann`. None if the caller has no identity of that kind."""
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


def subject_of_address(text: str) -> str:
    """The subject under which an IP address is counted, like `ip:203.0.113.7`. Raises: InvalidArgument."""
    return f"ip:{text if PLAIN_IPV4.fullmatch(text) else _counted_address(parse_address(text))}"


def parse_subject(given: Any) -> str:
    """Parses a subject like `user:ann`, or a list of them for a policy that counts by several identities."""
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
    """Formats an identity like `user:ann`. A name with NUL is hashed, because NUL separates the identities of
    a subject."""
    if len(name) > NAME_CHARS_MAX or "\0" in name:
        name = _sha256(name)
    return f"{kind}:{name}"


def hashed_key(key: str) -> str:
    return key if _HASHED.fullmatch(key) else _sha256(key)


def _sha256(text: str) -> str:
    return "sha256:" + sha256(text.encode("utf-8", "surrogatepass")).hexdigest()


def parse_address(text: str) -> Address:
    """Parses an IP address without a port. Drops a zone, and converts an IPv4-mapped address to IPv4."""
    if PLAIN_IPV4.fullmatch(text):
        return IPv4Address(bytes(map(int, text.split("."))))
    try:
        address = ip_address(text.strip().partition("%")[0])
    except ValueError:
        raise InvalidArgument(
            f'ip must be an address like "203.0.113.7" or "2001:db8::1", got {text!r:.80}', field="ip"
        ) from None
    return (address.ipv4_mapped or address) if isinstance(address, IPv6Address) else address


def _counted_address(address: Address) -> str:
    """Return the address as it is counted. IPv6 is counted per /64, because a subscriber gets at least a
    whole /64."""
    if isinstance(address, IPv4Address):
        return str(address)
    return f"{IPv6Address(int(address) >> 64 << 64)}/64"
