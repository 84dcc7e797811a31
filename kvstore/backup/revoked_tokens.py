"""Keeps imports and restores of keys from bringing back a gateway's revoked token."""

from kvstore.client.blocking.client import Client
from kvstore.reserved import GATEWAY_REVOKED, GATEWAY_TOKENS


def is_revoked(client: Client, key: bytes, timeout_s: float | None) -> bool:
    """Whether the key is the record of a token that was revoked. Other keys cost no request."""
    if not key.startswith(GATEWAY_TOKENS):
        return False
    return client.get(GATEWAY_REVOKED + key.removeprefix(GATEWAY_TOKENS), timeout=timeout_s) is not None
