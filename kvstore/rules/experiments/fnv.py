"""FNV-1a with 32 bits (RFC 9923)."""

from typing import Final

OFFSET: Final = 0x811C9DC5
PRIME: Final = 0x01000193


def fnv1a32(data: bytes, state: int = OFFSET) -> int:
    """To continue a hash, pass the hash of the preceding bytes as `state`."""
    for byte in data:
        state = (state ^ byte) * PRIME & 0xFFFFFFFF
    return state
