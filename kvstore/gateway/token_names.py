"""The names of API tokens, stored as text under `_gateway/names/SHA256`.

A name is not part of the token's record, which holds only what gateways need."""

from typing import Any, Final

from kvstore import reserved
from kvstore.errors import InvalidArgument

PREFIX: Final = f"{reserved.GATEWAY.decode()}names/"
NAME_CHARS_MAX: Final = 100


def key_of(token_key: str) -> str:
    """The key of a token's name, from the key of its record."""
    return PREFIX + token_key.rpartition("/")[2]


def parse_name(name: Any, where: str) -> str | None:
    """Raises: InvalidArgument."""
    if name is None or (isinstance(name, str) and name.isprintable() and 0 < len(name) <= NAME_CHARS_MAX):
        return name
    raise InvalidArgument(f"{where} must be 1 to {NAME_CHARS_MAX} printable characters, got {name!r:.80}")
