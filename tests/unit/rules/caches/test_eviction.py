import random
from itertools import accumulate
from threading import RLock

import cachetools
import pytest

from kvstore.rules.caches.entries import POLICIES, Entries
from kvstore.rules.caches.lfu import USES_MAX


def entries(policy, capacity=3):
    return Entries(capacity, policy, lambda: 0.0, RLock())


def kept(found, keys):
    return "".join(key for key in keys if key in found._entries)


@pytest.mark.slow
@pytest.mark.parametrize(("policy", "theirs"), [("lru", cachetools.LRUCache), ("fifo", cachetools.FIFOCache)])
@pytest.mark.parametrize("heaviest", [1, 30])
def test_the_same_as_cachetools(policy, theirs, heaviest):
    rng = random.Random(7)
    ours, reference = entries(policy, 100), theirs(100, getsizeof=lambda weight: weight)
    for _ in range(20_000):
        key, weight = int(rng.paretovariate(0.3)) % 1000, rng.randint(1, heaviest)
        match rng.randrange(8):
            case 0:
                assert ours.delete(key) == (reference.pop(key, None) is not None)
            case 1 | 2:
                ours.put(key, weight, weight)
                reference[key] = weight
            case _:
                found = reference.get(key)
                assert ours.get(key, None) == found
                if found is None:
                    ours.put(key, weight, weight)
                    reference[key] = weight
        assert ours.weight == reference.currsize
        assert len(ours) == len(reference)
    assert set(ours._entries) == set(reference)
    assert ours.evictions > 1000


def test_lfu_keeps_what_is_used_often():
    found = entries("lfu")
    for key in "abc":
        found.put(key, key)
    for key in "aab":
        found.get(key, None)
    found.put("d", "d")
    assert kept(found, "abcd") == "abd"
    found.put("e", "e")
    assert kept(found, "abcde") == "abe"
    found.delete("e")
    found.put("f", "f")
    found.get("f", None)
    found.get("f", None)
    found.put("g", "g")
    assert kept(found, "abfg") == "afg"


def test_lfu_forgets_how_popular_something_was_once():
    found = entries("lfu", 2)
    found.put("old", 1)
    for _ in range(10 * USES_MAX):
        found.get("old", None)
    found.put("new", 1)
    for _ in range(USES_MAX):
        found.get("new", None)
    found.put("newest", 1, weight=1)
    assert kept(found, ["new", "newest"]) == "newnewest"


class SieveAsPublished:
    """Reference SIEVE: one queue, oldest entry first, and a hand that moves through it."""

    def __init__(self, capacity):
        self.capacity, self.queue, self.used, self.hand = capacity, [], set(), 0

    def get(self, key):
        if key in self.queue:
            self.used.add(key)
            return True
        return None

    def put(self, key):
        if len(self.queue) == self.capacity:
            while self.queue[self.hand] in self.used:
                self.used.remove(self.queue[self.hand])
                self.hand = (self.hand + 1) % len(self.queue)
            del self.queue[self.hand]
            self.hand %= len(self.queue)
        self.queue.append(key)


def test_sieve_as_published():
    ours, published = entries("sieve", 20), SieveAsPublished(20)
    for key in zipf(20_000, 200, 0.8, seed=3):
        found = published.get(key)
        assert ours.get(key, None) == found
        if found is None:
            ours.put(key, True)
            published.put(key)
    assert set(ours._entries) == set(published.queue)


def zipf(count, keys, exponent, seed):
    rng = random.Random(seed)
    weights = list(accumulate(rank**-exponent for rank in range(1, keys + 1)))
    return rng.choices(range(keys), cum_weights=weights, k=count)


def hit_share(policy, trace, capacity):
    found = entries(policy, capacity)
    for key in trace:
        if found.get(key, None) is None:
            found.put(key, 1)
    return found.hits / len(trace)


@pytest.mark.slow
def test_sieve_hits_more_than_lru():
    trace = zipf(40_000, 4000, 0.9, seed=1)
    shares = {policy: hit_share(policy, trace, 400) for policy in POLICIES}
    assert shares["sieve"] >= shares["lru"] + 0.03
    assert shares["lru"] > shares["fifo"]
    assert shares["lfu"] > shares["lru"]
