"""API tokens, stored as one record each under `_gateway/tokens/SHA256`. Only the hash of a token is stored,
so read access to the store reveals no usable token."""

import re
from collections.abc import Mapping
from datetime import UTC, datetime
from hashlib import sha256
from typing import Any, Final

import msgspec

from kvstore import reserved
from kvstore.errors import InvalidArgument
from kvstore.rules.limits.limit import RATE_MAX
from kvstore.rules.limits.policy import OwnLimit, parse_rate
from kvstore.rules.patterns import Pattern, canonical

PREFIX: Final = reserved.GATEWAY_TOKENS.decode()
REVOKED: Final = reserved.GATEWAY_REVOKED.decode()
"""A revoked token leaves an empty key here, named by its hash, so that no import brings it back."""
ID_CHARS: Final = reserved.GATEWAY_TOKEN_ID_CHARS
SECRET_CHARS_MIN: Final = 11
SAFE_SECRET_CHARS: Final = 16
"""A shorter secret could be recovered from its hash by brute force, so its import gets a warning."""
TIER_CHARS_MAX: Final = 100
ROUTES_MAX: Final = 100
PERIOD: Final = "minute"
"""The period of a record that has a `rate_limit` but no `period`."""
LIMIT: Final = "token"
"""The policy name of a token's own rate limit, in responses."""
_HASHED: Final = re.compile(r"sha256:([0-9a-f]{64})", re.ASCII)


class Record(msgspec.Struct, frozen=True, omit_defaults=True):
    """The stored form of a token, as `parse_record` returns it."""

    api_key: str
    """`sha256:` and 64 hexadecimal digits."""
    rate_limit: int | None
    """Requests allowed per `period`, across all gateways. None means no limit."""
    period: str | None
    expires_at: str | None
    """In UTC, like `2027-01-31T00:00:00Z`. None means that the token never expires."""
    allowed_routes: tuple[str, ...]
    tier: str | None = None
    """The tier selects a rate in policies. The field is stored only if it is set."""

    @property
    def key(self) -> str:
        return PREFIX + self.api_key[7:]

    @property
    def id(self) -> str:
        return self.api_key[7 : 7 + ID_CHARS]


def hash_of(secret: str) -> str:
    return sha256(secret.encode("utf-8", "surrogateescape")).hexdigest()


def parse_record(document: Any, at: str = "") -> Record:
    """Validate and normalize a record, hashing `api_key` if it is in clear text. `at` is the prefix of field
    names in errors. Raises: InvalidArgument."""
    if not isinstance(document, Mapping):
        raise InvalidArgument(f"{at.rstrip('.') or 'a token'} must be an object with fields like api_key")
    fields = Record.__struct_fields__
    for name in document:
        if name not in fields:
            shown = f"{name!r:.80}".strip("'")
            raise InvalidArgument(f"{at}{shown}: no such field: known are {', '.join(fields)}")
    rate, period = document.get("rate_limit"), document.get("period")
    if rate is None and period is not None:
        raise InvalidArgument(f"{at}rate_limit is missing, and there is a period")
    if rate is not None:
        if type(rate) not in (int, float) or not 1 <= rate <= RATE_MAX or rate != int(rate):
            raise InvalidArgument(f"{at}rate_limit must be a whole number from 1 to {RATE_MAX}")
        rate, period = int(rate), PERIOD if period is None else period
        parse_rate({"rate": rate, "period": period}, at)
    return Record(
        _hashed(document.get("api_key"), f"{at}api_key"),
        rate,
        None if period is None else str(period).strip(),
        _utc(document.get("expires_at"), f"{at}expires_at"),
        _routes(document.get("allowed_routes"), f"{at}allowed_routes"),
        _tier(document.get("tier"), f"{at}tier"),
    )


def _tier(tier: Any, where: str) -> str | None:
    if tier is None:
        return None
    name = str(tier).strip() if type(tier) in (str, int) else ""
    if name.isprintable() and 0 < len(name) <= TIER_CHARS_MAX:
        return name
    raise InvalidArgument(f"{where} must be 1 to {TIER_CHARS_MAX} printable characters, got {tier!r:.80}")


def _hashed(key: Any, where: str) -> str:
    """Return the key as `sha256:...`. The error does not quote the key, which is a secret."""
    if isinstance(key, str):
        if _HASHED.fullmatch(key):
            return key
        is_visible = key.isprintable() and " " not in key
        if len(key) >= SECRET_CHARS_MIN and not key.startswith("sha256:") and is_visible:
            return f"sha256:{hash_of(key)}"
    raise InvalidArgument(
        f"{where} must be sha256: and 64 hexadecimal digits in lower case, or a key in clear of at least "
        f"{SECRET_CHARS_MIN} characters without blanks"
    )


def _utc(time: Any, where: str) -> str | None:
    if time is None:
        return None
    try:
        parsed = datetime.fromisoformat(time)
        if parsed.tzinfo is not None:
            return parsed.astimezone(UTC).isoformat(timespec="seconds").replace("+00:00", "Z")
    except ValueError, TypeError, OverflowError:
        pass
    raise InvalidArgument(
        f'{where} must be a time with its zone like "2027-01-31T00:00:00Z", got {time!r:.80}'
    )


def _routes(patterns: Any, where: str) -> tuple[str, ...]:
    if isinstance(patterns, list | tuple) and 1 <= len(patterns) <= ROUTES_MAX:
        return tuple(Pattern(each, where).text for each in patterns)
    raise InvalidArgument(f'{where} must be a list of 1 to {ROUTES_MAX} patterns like "POST /api/*"')


class Token:
    """A record with its expiry, rate limit and routes parsed, ready to authorize requests."""

    def __init__(self, record: Record) -> None:
        self.record = record
        self.expires_s = (
            None if record.expires_at is None else datetime.fromisoformat(record.expires_at).timestamp()
        )
        """Wall time, in seconds since 1970."""
        self.limits: tuple[OwnLimit, ...] = ()
        """The token's own rate limit, which is sent to the store with each limit check."""
        if record.rate_limit is not None:
            limit = parse_rate({"rate": record.rate_limit, "period": record.period})
            self.limits = (OwnLimit(LIMIT, record.api_key, limit),)
        self._routes = [Pattern(each) for each in record.allowed_routes]

    def has_expired(self, wall_s: float) -> bool:
        return self.expires_s is not None and wall_s >= self.expires_s

    def allows(self, endpoint: str) -> bool:
        endpoint = canonical(endpoint)
        return any(each.covers(endpoint) for each in self._routes)


def read_token(value: bytes) -> Token:
    """Parse a record as the store holds it. Raises: InvalidArgument."""
    try:
        document = msgspec.json.decode(value)
    except msgspec.DecodeError, ValueError, RecursionError:
        raise InvalidArgument("the record of the token is not valid JSON") from None
    return Token(parse_record(document))
