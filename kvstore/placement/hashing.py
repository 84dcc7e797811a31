"""Maps a key to its hash token and its shard.

Each shard owns a contiguous range of the 64-bit hash tokens. The `n` founding shards have equal ranges. A
split seals shard `s` and gives the halves of its range to its children, `2s + n` and `2s + n + 1`. So an id
means the same range forever.

Shards are sealed in the order of their ids, so two numbers describe the whole map. `s + n` is the shard's
number in a binary heap: a one, followed by the leading bits of the shard's tokens.
"""

from collections.abc import Iterable

from mmh3 import mmh3_x64_128_utupledigest

from kvstore.reserved import prefix_end
from kvstore.types import META_SHARD, ShardId, Token

TOKEN_BITS = 64
SHARDS_MAX = 4096
"""The most data shards that a cluster can have at one time."""
_BRACE = ord("{")
"""The brace as an integer, because `in` finds an integer in bytes ten times as fast as a one-byte string."""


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


def tagged_prefix(key: bytes) -> bytes:
    """Return `key` up to the end of its hash tag, or b"" if it has none. All keys that begin with the result
    have that tag."""
    tag = hash_tag(key)
    return b"" if tag == key else b"".join(key.partition(b"{%b}" % tag)[:2])


def tagged_prefix_between(start: bytes, end: bytes | None) -> bytes:
    """Return the prefix with a whole hash tag that all keys in [start, end) have, or b""."""
    prefix = tagged_prefix(start)
    return prefix if end and (end.startswith(prefix) or end == prefix_end(prefix)) else b""


def turn_key(keys: Iterable[bytes]) -> bytes:
    """Return the key whose shard's leader keeps the turns at these keys. That is their own shard if they
    share a hash tag. Other rivals have only some keys in common, so they all meet at the first shard."""
    tags = {b"" if (tag := hash_tag(key)) == key else b"{%b}" % tag for key in keys}
    return tags.pop() if len(tags) == 1 else b""


def token_of(key: bytes) -> Token:
    return Token(mmh3_x64_128_utupledigest(hash_tag(key) if _BRACE in key else key)[0])


def token_of_name(name: str) -> Token:
    """Return the hash token of a point on the ring. Unlike in keys, `{...}` has no special meaning."""
    return Token(mmh3_x64_128_utupledigest(name.encode())[0])


class ShardMap:
    """The data shards and their hash token ranges, after the first `sealed` shards have been split.
    Immutable.

    The methods about one shard accept any id, also that of a sealed shard or of a future child."""

    __slots__ = ("_shift", "bits", "count", "founding", "sealed", "shards")

    def __init__(self, founding: int, sealed: int = 0) -> None:
        assert founding > 0, "there is a shard"
        assert founding & (founding - 1) == 0, "a power of two"
        assert founding <= founding + sealed <= SHARDS_MAX, "shard ids stay below the meta shard's"
        self.founding = founding
        self.sealed = sealed
        self.count = founding + sealed
        """The number of living shards: those that are not sealed."""
        self.bits = (self.count - 1).bit_length()
        """The number of leading bits that tell all living shards apart."""
        self._shift = TOKEN_BITS - self.bits
        living = map(ShardId, range(sealed, sealed + self.count))
        self.shards: tuple[ShardId, ...] = tuple(sorted(living, key=self.start_of))
        """The living shards in the order of their hash token ranges."""

    def shard_of(self, key: bytes) -> ShardId:
        tag = hash_tag(key) if _BRACE in key else key
        token: Token = mmh3_x64_128_utupledigest(tag)[0]  # type: ignore[assignment]
        return self.shard_of_token(token) if self.sealed else token >> self._shift  # type: ignore[return-value]

    def shard_of_token(self, token: Token) -> ShardId:
        number = token >> self._shift | 1 << self.bits
        if number >= 2 * self.count:
            number >>= 1
        return ShardId(number - self.founding)

    def shards_of_prefix(self, prefix: bytes, ancestor: ShardId | None = None) -> tuple[ShardId, ...]:
        """Return the living shards that can hold keys with this prefix, in order. With `ancestor`, return
        only those among `descendants_of(ancestor)`."""
        shards = self.shards if ancestor is None else self.descendants_of(ancestor)
        if hash_tag(prefix) == prefix:
            return shards
        shard = self.shard_of(prefix)
        return (shard,) if ancestor is None or shard in shards else ()

    def is_sealed(self, shard: ShardId) -> bool:
        return shard < self.sealed

    def children_of(self, shard: ShardId) -> tuple[ShardId, ShardId]:
        """Return the shards for the low and the high half of the range."""
        low = 2 * shard + self.founding
        return ShardId(low), ShardId(low + 1)

    def parent_of(self, shard: ShardId) -> ShardId | None:
        """Return None for a founding shard and for the meta shard."""
        return ShardId((shard - self.founding) // 2) if self.founding <= shard < META_SHARD else None

    def founder_of(self, shard: ShardId) -> ShardId:
        """Return the founding shard whose range contains that of `shard`."""
        parent = self.parent_of(shard)
        return shard if parent is None else self.founder_of(parent)

    def descendants_of(self, shard: ShardId) -> tuple[ShardId, ...]:
        """Return the living shards that cover a sealed shard's range, in order. Any other shard is its
        own."""
        if not self.is_sealed(shard):
            return (shard,)
        low, high = self.children_of(shard)
        return self.descendants_of(low) + self.descendants_of(high)

    def bits_of(self, shard: ShardId) -> int:
        """Return the number of leading bits that all of a data shard's hash tokens share."""
        assert shard != META_SHARD, "the meta shard owns no keys"
        return (shard + self.founding).bit_length() - 1

    def start_of(self, shard: ShardId) -> Token:
        """Return the shard's first hash token. The meta shard has no range and uses the hash of its name."""
        if shard == META_SHARD:
            return token_of_name("meta")
        bits = self.bits_of(shard)
        return Token((shard + self.founding - (1 << bits)) << (TOKEN_BITS - bits))

    def range_of(self, shard: ShardId) -> tuple[str, str]:
        """Return the shard's first and last hash token, both inclusive, as 16 hex digits."""
        start, width = self.start_of(shard), 1 << (TOKEN_BITS - self.bits_of(shard))
        return f"{start:016x}", f"{start + width - 1:016x}"
