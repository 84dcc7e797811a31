"""A token's text, and who a request says that it is from.

A token is `kv_USER.TAG_SECRET`. The cluster keeps its SHA-256 only, under `USER.TAG`. That the text names the
user costs nothing, and tells whose a request is before anybody has judged it: sessions are a user's also
while nobody needs a name.
"""

from __future__ import annotations

import binascii
import re
from base64 import b64decode
from hashlib import sha256
from typing import Final

PREFIX: Final = "kv_"
"""By which programs that look for secrets in files can tell them."""
USER: Final = r"[A-Za-z0-9][A-Za-z0-9._@-]{0,63}"
JOIN: Final = "join"
"""Stands for the user in the token with which one expected node joins."""
TAG_BYTES: Final = 4
SECRET_BYTES: Final = 20
_TOKEN: Final = re.compile(rf"{PREFIX}(({USER})\.[0-9a-z]{{1,16}})_[0-9A-Za-z]{{32,64}}", re.ASCII)


def make(user: str, tag: bytes, secret: bytes) -> str:
    """`tag` and `secret` are random."""
    return f"{PREFIX}{user}.{tag.hex()}_{secret.hex()}"


def id_of(token: str) -> str | None:
    """`USER.TAG`; None: this is no token."""
    match = _TOKEN.fullmatch(token)
    return None if match is None else match[1]


def owner_of(token_id: str) -> str:
    """The user whose token it is."""
    return token_id.rpartition(".")[0]


def hash_of(token: str) -> str:
    return sha256(token.encode()).hexdigest()


def token_in(authorization: str | None) -> str | None:
    """The token in such a header: `Bearer TOKEN`, or Basic with the token as password. None: there is none,
    as where the header is meant for somebody else."""
    if authorization is None:
        return None
    scheme, _, rest = authorization.partition(" ")
    token = rest.strip()
    if scheme.lower() == "basic":
        try:
            token = b64decode(token, validate=True).decode().partition(":")[2]
        except (binascii.Error, ValueError):
            return None
    elif scheme.lower() != "bearer":
        return None
    return token if _TOKEN.fullmatch(token) else None


def claimed_user(authorization: str | None, certificate_name: str) -> str:
    """Who the request says that it is from; empty: it does not say."""
    token = token_in(authorization)
    return certificate_name if token is None else owner_of(id_of(token) or "")
