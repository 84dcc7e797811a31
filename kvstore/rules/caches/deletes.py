"""Remembers a node's recent deletes, so that a value which was loaded before a delete is not stored after it.

A miss tells the client how many deletes the node has counted. The client sends that number back with the
value that it has loaded. Unlike memcache's leases, this needs no memory for a miss.
"""

from collections import OrderedDict

from mmh3 import mmh3_x64_128_uintdigest


class RecentDeletes:
    def __init__(self, keys_max: int) -> None:
        self.count = 0
        self._keys_max = keys_max
        self._last: OrderedDict[int, int] = OrderedDict()
        """The number of each key's last delete, by the hash of the key, oldest first."""
        self._forgotten = 0
        """The number of the newest delete that is no longer remembered."""

    def record(self, cache: str, key: bytes) -> None:
        hashed = _hash_of(cache, key)
        self.count += 1
        self._last[hashed] = self.count
        self._last.move_to_end(hashed)
        if len(self._last) > self._keys_max:
            _, self._forgotten = self._last.popitem(last=False)

    def has_spared(self, cache: str, key: bytes, since: int) -> bool:
        """Whether the key has certainly not been deleted since `count` was `since`."""
        return self._last.get(_hash_of(cache, key), self._forgotten) <= since <= self.count


def _hash_of(cache: str, key: bytes) -> int:
    return mmh3_x64_128_uintdigest(b"%b/%b" % (cache.encode(), key))
