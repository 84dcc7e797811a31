"""The passport: what the gateway found out about a caller, signed, so that services need not ask again.

    from kvstore.gateway import passport

    who = passport.read(headers["X-Passport"], keys=os.environ["KVGATEWAY_PASSPORT_KEYS"], now_s=time.time())
    who["sub"]

The header is `base64url(JSON).base64url(HMAC-SHA256 of the part before the dot)`. Its JSON has `sub`,
`auth` (`jwt`, `token` or `none`), `iat` and `exp` in seconds since 1970, `kid`, the id of the key, `req`, the
id of the request, and what is known of `scope`, `tier` and `country`. Needs nothing but the standard library.
"""

from __future__ import annotations

import hmac
import json
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Mapping
from typing import Any, Final

LIFETIME_S: Final = 60
LEEWAY_S: Final = 5
"""How much the clocks of gateway and service may differ."""
_as_json = json.JSONEncoder(separators=(",", ":"), check_circular=False).encode


class NoPassport(ValueError):
    """The passport proves nothing. The text says why, for logs."""


def parse_keys(text: str) -> dict[str, bytes]:
    """The keys in `id:secret,id:secret`, in their order: the first one signs and all are good for reading, so
    that they can be changed without a gap. Raises: ValueError."""
    keys: dict[str, bytes] = {}
    for number, pair in enumerate(text.split(","), 1):
        name, colon, secret = pair.strip().partition(":")
        if not colon or not name or len(secret) < 16 or name in keys:
            raise ValueError(
                f"expected id:secret,id:secret with ids that differ and secrets of at least 16 characters; "
                f"number {number} is not such a pair"
            )
        keys[name] = secret.encode()
    return keys


def sign(claims: Mapping[str, Any], keys: Mapping[str, bytes], now_s: float) -> str:
    """A passport of these claims, good for a minute. `now_s` is wall time, in seconds since 1970."""
    key_id, secret = next(iter(keys.items()))
    issued_s = int(now_s)
    whole = {**claims, "iat": issued_s, "exp": issued_s + LIFETIME_S, "kid": key_id}
    content = _encoded(_as_json(whole).encode())
    return f"{content}.{_signature(content, secret)}"


def read(value: str, *, keys: str | Mapping[str, bytes], now_s: float) -> dict[str, Any]:
    """The claims of a passport. Raises: NoPassport, if it was not signed by one of the keys, or is over."""
    if isinstance(keys, str):
        keys = parse_keys(keys)
    content, dot, signature = value.partition(".")
    try:
        claims = json.loads(urlsafe_b64decode(content + "=" * (-len(content) % 4)))
        secret = keys.get(claims["kid"])
        issued_s, expires_s = float(claims["iat"]), float(claims["exp"])
    except (ValueError, KeyError, TypeError, RecursionError):
        raise NoPassport("it is no passport") from None
    if secret is None:
        raise NoPassport("it was signed with a key that is not known here")
    if not dot or not hmac.compare_digest(signature.encode(), _signature(content, secret).encode()):
        raise NoPassport("its signature is wrong")
    if not issued_s - LEEWAY_S <= now_s <= expires_s + LEEWAY_S:
        raise NoPassport("it is over, or the clocks differ")
    assert isinstance(claims, dict)
    return claims


def _signature(content: str, secret: bytes) -> str:
    return _encoded(hmac.digest(secret, content.encode(), "sha256"))


def _encoded(raw: bytes) -> str:
    return urlsafe_b64encode(raw).rstrip(b"=").decode()
