"""The passport: the caller's identity, signed by the gateway, so that services need not authenticate again.

    from kvstore.gateway import passport

    who = passport.read(headers["X-Passport"], keys=os.environ["KVGATEWAY_PASSPORT_KEYS"], now_s=time.time())
    who["sub"]

The header is `base64url(JSON).base64url(HMAC-SHA256 of the part before the dot)`. The JSON has `sub`, `auth`
(`jwt`, `token` or `none`), `iat` and `exp` (seconds since 1970), `kid` (the id of the key), `req` (the id of
the request) and, if known, `scope`, `tier` and `country`. It has `iss` if the gateway accepts several
issuers, and the claims that `jwt.claims` names. This module needs only the standard library.
"""

import hmac
import json
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Mapping
from typing import Any, Final

LIFETIME_S: Final = 60
LEEWAY_S: Final = 5
"""Allowed difference between the clocks of the gateway and the service."""
as_json = json.JSONEncoder(separators=(",", ":"), check_circular=False).encode


class NoPassport(ValueError):
    """The passport is invalid. The message gives the reason, and is meant for logs."""


def parse_keys(text: str) -> dict[str, bytes]:
    """Parse `id:secret,id:secret`. The first key signs and every key verifies, so that keys can be rotated
    without downtime. Raises: ValueError."""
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
    """Return a passport with these claims, valid for a minute. `now_s` is in seconds since 1970."""
    key_id, secret = next(iter(keys.items()))
    issued_s = int(now_s)
    complete = {**claims, "iat": issued_s, "exp": issued_s + LIFETIME_S, "kid": key_id}
    content = _encoded(as_json(complete).encode())
    return f"{content}.{_signature(content, secret)}"


def sign_request(claims: str, request_id: str, keys: Mapping[str, bytes], now_s: float) -> str:
    """Like `sign` with the further claim `req`, but faster. `claims` is a JSON object that is not empty."""
    key_id, secret = next(iter(keys.items()))
    times = f'"iat":{int(now_s)},"exp":{int(now_s) + LIFETIME_S}'
    content = _encoded(
        f'{claims[:-1]},"req":{as_json(request_id)},{times},"kid":{as_json(key_id)}}}'.encode()
    )
    return f"{content}.{_signature(content, secret)}"


def read(value: str, *, keys: str | Mapping[str, bytes], now_s: float) -> dict[str, Any]:
    """Return the claims of a passport. Raises: NoPassport, if it is forged, malformed or expired."""
    if isinstance(keys, str):
        keys = parse_keys(keys)
    content, dot, signature = value.partition(".")
    try:
        claims = json.loads(urlsafe_b64decode(content + "=" * (-len(content) % 4)))
        secret = keys.get(claims["kid"])
        issued_s, expires_s = float(claims["iat"]), float(claims["exp"])
    except ValueError, KeyError, TypeError, RecursionError:
        raise NoPassport("the passport is malformed") from None
    if secret is None:
        raise NoPassport("the passport was signed with an unknown key")
    if not (dot and signature.isascii() and hmac.compare_digest(signature, _signature(content, secret))):
        raise NoPassport("the passport's signature is wrong")
    if not issued_s - LEEWAY_S <= now_s <= expires_s + LEEWAY_S:
        raise NoPassport("the passport has expired, or the clocks differ")
    assert isinstance(claims, dict)
    return claims


def _signature(content: str, secret: bytes) -> str:
    return _encoded(hmac.digest(secret, content.encode(), "sha256"))


def _encoded(raw: bytes) -> str:
    return urlsafe_b64encode(raw).rstrip(b"=").decode()
