"""Maps a key to its hash token and its shard.

Each shard owns an equal, contiguous range of the 64-bit hash tokens. The shard number is thus the token's
leading bits, and a range can later be split without moving keys of other shards.
"""

from mmh3 import mmh3_x64_128_utupledigest

from kvstore.types import META_SHARD, ShardId, Token

TOKEN_BITS = 64


def hash_tag(key: bytes) -> bytes:
    """Return the bytes that are hashed: the first non-empty `{...}` in the key, or else the entire key."""
    start = key.find(b"{")
    while start >= 0:
        end = key.find(b"}", start + 1)
        if end < 0:
            return key
        if end > start + 1:
            return key[start + 1 : end]
        start = key.find(b"{", end + 1)
    return key


def token_of(key: bytes) -> Token:
    return Token(mmh3_x64_128_utupledigest(hash_tag(key) if b"{" in key else key)[0])


def token_of_name(name: str) -> Token:
    """Return the hash token of a point on the ring. Unlike in keys, `{...}` has no special meaning."""
    return Token(mmh3_x64_128_utupledigest(name.encode())[0])


class ShardMap:
    """The data shards and their hash token ranges. `count` is a power of two and never changes."""

    __slots__ = ("_shift", "count", "shards")

    def __init__(self, count: int) -> None:
        assert 0 < count < META_SHARD, "shard numbers stay below the meta shard's"
        assert count & (count - 1) == 0, "a power of two"
        self.count = count
        self.shards: tuple[ShardId, ...] = tuple(ShardId(number) for number in range(count))
        """The data shards in the order of their hash token ranges."""
        self._shift = TOKEN_BITS - (count.bit_length() - 1)

    def shard_of(self, key: bytes) -> ShardId:
        tag = hash_tag(key) if b"{" in key else key
        return mmh3_x64_128_utupledigest(tag)[0] >> self._shift  # type: ignore[return-value]

    def shard_of_token(self, token: Token) -> ShardId:
        return ShardId(token >> self._shift)

    def start_of(self, shard: ShardId) -> Token:
        """Return the shard's first hash token. The meta shard has no range and uses the hash of its name."""
        if shard == META_SHARD:
            return token_of_name("meta")
        assert 0 <= shard < self.count, "one of this map's shards"
        return Token(shard << self._shift)

    def range_of(self, shard: ShardId) -> tuple[str, str]:
        """Return the shard's first and last hash token, both inclusive, as 16 hex digits."""
        start = self.start_of(shard)
        assert shard != META_SHARD, "the meta shard owns no keys"
        return f"{start:016x}", f"{start + (1 << self._shift) - 1:016x}"
