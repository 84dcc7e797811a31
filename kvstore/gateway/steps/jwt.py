"""Verifies JSON Web Tokens (RFC 8725). This module does no I/O and reads no clock: callers pass the current
time as `now_s`.

Checking a signature takes far longer than all other work on a request, so verified tokens are cached.
"""

import json
from collections import OrderedDict
from collections.abc import Callable, Collection
from hashlib import blake2b
from typing import Any, Final, NamedTuple

import jwt

from kvstore.base.runtime.promises import Promise
from kvstore.errors import Unauthenticated
from kvstore.gateway.call import Principal
from kvstore.gateway.problems import StoreUnavailable
from kvstore.gateway.steps.authentication import UnknownKey
from kvstore.gateway.steps.claims import ClaimReader

LEEWAY_S: Final = 10
"""Allowed difference between the clocks of the issuer and the gateway."""
REMEMBERED_MAX: Final = 10_000
TOKEN_CHARS_MAX: Final = 8192
_FAMILIES: Final = {"RSA": ("RS", "PS"), "EC": ("ES",), "OKP": ("Ed",), "oct": ("HS",)}
"""The algorithm prefixes that each key type allows, so that a public key is never used as an HMAC secret."""


class _Key(NamedTuple):
    id: Any
    material: Any
    algorithms: list[str]
    """The configured algorithms whose signatures this key may verify."""


class JwtVerifier:
    """Verifies tokens against one set of keys. With `names_issuer`, the returned `Principal` includes the
    issuer."""

    def __init__(
        self,
        algorithms: Collection[str],
        issuers: tuple[str, ...],
        audiences: tuple[str, ...],
        reader: ClaimReader | None = None,
        *,
        audience_claim: str = "aud",
        names_issuer: bool = False,
    ) -> None:
        self._algorithms = list(algorithms)
        self._issuers = issuers
        self._reader = reader or ClaimReader()
        self._names_issuer = names_issuer
        self._audiences, self._audience_claim = audiences, audience_claim
        self.fetch_keys: Callable[[], Promise[None] | None] = lambda: None
        """See `Verifier.fetch_keys`. `JwtKeys` replaces this default if the keys come from a URL."""
        self._keys: list[_Key] | None = None
        self._verified: OrderedDict[bytes, tuple[Principal, float, float]] = OrderedDict()
        """Verified tokens by their hash, each with its principal and its `nbf` and `exp` times."""

    @property
    def has_keys(self) -> bool:
        return self._keys is not None

    @property
    def problem(self) -> str | None:
        """A message if none of the loaded keys fits the configured algorithms, otherwise None."""
        if self._keys is None or self._keys:
            return None
        return (
            f"no key is for signatures by {' or '.join(self._algorithms) or 'any algorithm'}, so every token "
            f"is refused: compare jwt.algorithms with the keys' kty, alg, use and key_ops"
        )

    def set_keys(self, jwks: bytes) -> None:
        """Load a JWKS document. Raises: ValueError, in which case the earlier keys stay in use."""
        try:
            document = json.loads(jwks)
        except (ValueError, RecursionError) as error:
            raise ValueError(f"expected a JWKS document, which is JSON: {error}") from None
        listed = document.get("keys") if isinstance(document, dict) else None
        if not isinstance(listed, list):
            raise ValueError('expected a JWKS document, which has a list "keys"')
        keys = [key for each in listed if (key := _read_key(each, self._algorithms))]
        if not keys:
            raise ValueError(f"expected a JWKS document with usable keys: found none among {len(listed)}")
        self._keys = [key for key in keys if key.algorithms]
        self._verified.clear()

    def verify(self, token: str, now_s: float) -> Principal:
        """Return the caller that the token names. Raises: Unauthenticated, or StoreUnavailable until the keys
        are loaded."""
        name = blake2b(token.encode("utf-8", "surrogateescape"), digest_size=16).digest()
        known = self._verified.get(name)
        if known is None:
            known = self._verify_signature(token)
            self._verified[name] = known
            if len(self._verified) > REMEMBERED_MAX:
                self._verified.popitem(last=False)
        principal, from_s, until_s = known
        if now_s >= until_s + LEEWAY_S:
            raise _refused("it has expired")
        if now_s < from_s - LEEWAY_S:
            raise _refused("it is not valid yet")
        return principal

    def _verify_signature(self, token: str) -> tuple[Principal, float, float]:
        if self._keys is None:
            raise StoreUnavailable("the JWT keys are not loaded yet")
        if len(token) > TOKEN_CHARS_MAX:
            raise _refused(f"it has more than {TOKEN_CHARS_MAX} characters")
        try:
            claims = self._claims(token, self._keys)
            from_s, until_s = float(claims.get("nbf", 0)), float(claims["exp"])
        except jwt.PyJWTError as error:
            raise _refused(str(error)[:200]) from None
        except ValueError, TypeError, RecursionError, OverflowError:
            raise _refused("it cannot be read") from None
        if claims.get("iss") not in self._issuers:
            raise _refused("Invalid issuer" if "iss" in claims else 'Token is missing the "iss" claim')
        audience = claims.get(self._audience_claim)
        if not any(
            each in self._audiences for each in (audience if isinstance(audience, list) else [audience])
        ):
            raise _refused(f"its claim {self._audience_claim!r} names no audience of this gateway")
        return self._reader.principal(claims, claims["iss"] if self._names_issuer else ""), from_s, until_s

    def _claims(self, token: str, keys: list[_Key]) -> dict[str, Any]:
        """Try every key that may have signed the token: `kid` can be missing or shared (RFC 7517 4.5)."""
        header = jwt.get_unverified_header(token)
        key_id, algorithm = header.get("kid"), header.get("alg")
        if algorithm not in self._algorithms:
            raise _refused("its algorithm is not allowed here")
        is_only_key_meant = key_id is None and len(keys) == 1
        for key in keys:
            if algorithm not in key.algorithms or not (key.id in (key_id, None) or is_only_key_meant):
                continue
            try:
                return jwt.decode(
                    token,
                    jwt.Key.load(key.material, algorithm),
                    algorithms=key.algorithms,
                    options={
                        "require": ["exp"],
                        "verify_sub": False,
                        "verify_aud": False,
                        "verify_exp": False,
                        "verify_nbf": False,
                        "verify_iat": False,
                    },
                )
            except jwt.InvalidSignatureError, jwt.InvalidKeyError:
                continue
        raise UnknownKey("invalid token: it was not signed by a known key", error="invalid_token")


def _read_key(jwk: Any, allowed: list[str]) -> _Key | None:
    """Return None for an unreadable key, which must not invalidate the other keys (RFC 7517 5)."""
    try:
        material = jwt.PyJWK(jwk).key
        is_for_signatures = jwk.get("use") in (None, "sig") and "verify" in (jwk.get("key_ops") or ["verify"])
        family = _FAMILIES.get(jwk["kty"], ()) if is_for_signatures else ()
    except jwt.PyJWTError, ValueError, KeyError, TypeError, AttributeError:
        return None
    if hasattr(material, "public_key"):  # the JWKS contains a private key
        material = material.public_key()
    algorithms = [each for each in allowed if each[:2] in family and (jwk.get("alg") or each) == each]
    return _Key(jwk.get("kid"), material, algorithms)


def _refused(why: str) -> Unauthenticated:
    return Unauthenticated(f"invalid token: {why}", error="invalid_token")
