"""Hashes a user to one of an experiment's 10,000 buckets. The results must never change between releases.

`fnv1a` hashes the experiment's name, a zero byte and the user, and then applies the finalizer of MurmurHash3.
FNV alone would fill the buckets unevenly, and would correlate experiments with similar names.

`fnv1a-mod100` is a formula that many other programs use: hash(name + user) % 100. It supports only whole
percentages, and cannot distinguish `exp1` with user `1u` from `exp11` with user `u`.
"""

from collections.abc import Callable
from typing import Final

from kvstore.rules.experiments.fnv import fnv1a32

BUCKETS: Final = 10_000

type BucketOf = Callable[[str], int]


def _mixed(name: str) -> BucketOf:
    start = fnv1a32(_octets(name) + b"\0")

    def bucket(user: str) -> int:
        state = fnv1a32(_octets(user), start)
        state = (state ^ state >> 16) * 0x85EBCA6B & 0xFFFFFFFF
        state = (state ^ state >> 13) * 0xC2B2AE35 & 0xFFFFFFFF
        return (state ^ state >> 16) * BUCKETS >> 32

    return bucket


def _mod100(name: str) -> BucketOf:
    start = fnv1a32(_octets(name))
    return lambda user: fnv1a32(_octets(user), start) % 100 * (BUCKETS // 100)


def _octets(text: str) -> bytes:
    return text.encode(errors="surrogatepass")


HASHES: Final[dict[str, Callable[[str], BucketOf]]] = {"fnv1a": _mixed, "fnv1a-mod100": _mod100}
"""Each hash scheme takes the name of an experiment, and returns the function from user to bucket."""
