"""The format of a token, and how a request presents it.

A token is `kv_USER.TAG_SECRET`. The cluster stores only its SHA-256, under the id `USER.TAG`. Because the
token contains the user's name, a request can be attributed to a user without verifying the token. That keeps
sessions separate for each user even while authentication is off.
"""

import binascii
import re
from base64 import b64decode
from hashlib import sha256
from typing import Final

from kvstore.types import split_client_name

PREFIX: Final = "kv_"
"""Lets secret scanners recognize a token in a file."""
USER_CHARS_MAX: Final = 64
USER: Final = rf"[A-Za-z0-9][A-Za-z0-9._@-]{{0,{USER_CHARS_MAX - 1}}}"
JOIN: Final = "join"
"""Takes the place of the user's name in a join token, with which one expected node joins the cluster."""
TAG_BYTES: Final = 4
SECRET_BYTES: Final = 20
_TOKEN: Final = re.compile(rf"{PREFIX}(({USER})\.[0-9a-z]{{1,16}})_[0-9A-Za-z]{{32,64}}", re.ASCII)


def make(user: str, tag: bytes, secret: bytes) -> str:
    """Build a token. The caller must pass random bytes as `tag` and `secret`."""
    return f"{PREFIX}{user}.{tag.hex()}_{secret.hex()}"


def id_of(token: str) -> str | None:
    """The token's id, `USER.TAG`, or None if the text is not a token."""
    match = _TOKEN.fullmatch(token)
    return None if match is None else match[1]


def without_tokens(text: str) -> str:
    """The text for a log, without the secret of any token that was pasted into it."""
    return _TOKEN.sub(rf"{PREFIX}\1_...", text)


def owner_of(token_id: str) -> str:
    """The user that a token id belongs to."""
    return token_id.rpartition(".")[0]


def hash_of(token: str) -> str:
    return sha256(token.encode()).hexdigest()


def id_and_hash(token: str) -> str:
    """The value of the setting `admin_token_hash` for a token."""
    return f"{id_of(token)}:{hash_of(token)}"


def token_in(authorization: str | None) -> str | None:
    """The token in an Authorization header: `Bearer TOKEN`, or Basic with the token as the password. None if
    the header holds no token, for example because it is meant for a proxy."""
    if authorization is None:
        return None
    scheme, _, rest = authorization.partition(" ")
    token = rest.strip()
    if scheme.lower() == "basic":
        try:
            token = b64decode(token, validate=True).decode().partition(":")[2]
        except binascii.Error, ValueError:
            return None
    elif scheme.lower() != "bearer":
        return None
    return token if _TOKEN.fullmatch(token) else None


def claimed_user(authorization: str | None, client_name: str) -> str:
    """The user that the credentials claim, without verifying them; empty if there are no credentials."""
    token = token_in(authorization)
    return split_client_name(client_name)[0] if token is None else owner_of(id_of(token) or "")
