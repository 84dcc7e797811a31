"""Which entries a cache keeps, and for how long."""

import random
from threading import RLock

import pytest

from kvstore.errors import InvalidArgument
from kvstore.rules.caches.entries import POLICIES, Entries
from kvstore.rules.caches.expiry import Expiry


class Clock:
    now = 1000.0

    def __call__(self):
        return self.now


@pytest.mark.parametrize("policy", POLICIES)
def test_nothing_is_shown_past_its_end(policy):
    clock = Clock()
    entries = Entries(10, policy, clock, RLock())
    entries.put("a", 1, ttl_s=0.5)
    entries.put("b", 2)
    clock.now += 0.499
    assert entries.get("a", None) == 1
    clock.now += 0.001
    assert entries.get("a", None) is None
    assert entries.get("b", None) == 2
    assert (entries.hits, entries.misses) == (2, 1)


def test_what_is_written_again_begins_a_new_life():
    clock = Clock()
    entries = Entries(10, "lru", clock, RLock())
    entries.put("a", 1, ttl_s=5)
    clock.now += 4
    entries.put("a", 2, ttl_s=5)
    clock.now += 4
    entries.put("b", 1)
    assert entries.get("a", None) == 2
    entries.put("a", 3)
    clock.now += 1000
    entries.put("b", 1)
    assert entries.get("a", None) == 3


@pytest.mark.parametrize("policy", POLICIES)
def test_what_has_ended_makes_room_before_what_has_not(policy):
    clock = Clock()
    entries = Entries(100, policy, clock, RLock())
    for number in range(50):
        entries.put(("stays", number), 1)
    for number in range(50):
        entries.put(("ends", number), 1, ttl_s=10)
        entries.get(("ends", number), None)
    clock.now += 11
    for number in range(50):
        entries.put(("new", number), 1)
    assert entries.evictions == 0
    assert all(entries.get(("stays", number), None) for number in range(50))


def test_deleting_what_has_ended():
    clock = Clock()
    entries = Entries(10, "lru", clock, RLock())
    entries.put("a", 1, ttl_s=1)
    entries.put("b", 1, ttl_s=1)
    assert entries.delete("a")
    clock.now += 1
    assert not entries.delete("b")
    assert not entries.delete("b")
    assert entries.weight == 0


def test_the_too_heavy_is_not_kept_and_replaces_what_was_there():
    entries = Entries(10, "lru", Clock(), RLock())
    entries.put("a", "old", 4)
    entries.put("b", "b", 6)
    entries.put("a", "new", 11)
    assert entries.get("a", None) is None
    assert entries.get("b", None) == "b"
    assert (entries.weight, entries.evictions) == (6, 0)


@pytest.mark.slow
@pytest.mark.parametrize("policy", POLICIES)
def test_weights_and_ends_add_up_whatever_happens(policy):
    rng, clock = random.Random(5), Clock()
    entries = Entries(200, policy, clock, RLock())
    for _ in range(10_000):
        key = rng.randrange(100)
        match rng.randrange(4):
            case 0:
                entries.get(key, None)
            case 1:
                entries.delete(key)
            case _:
                entries.put(key, key, rng.randrange(1, 20), rng.choice([None, 0.1, 3, 50]))
        clock.now += rng.random()
        assert entries.weight == sum(entry.weight for entry in entries._entries.values()) <= 200
    with_end = {key for key, entry in entries._entries.items() if entry.expires_s is not None}
    assert {key for keys in entries._expiry._keys.values() for key in keys} == with_end
    entries.clear()
    assert (len(entries), entries.weight) == (0, 0)


def test_ends_are_found_after_any_silence():
    expiry = Expiry()
    expiry.add("soon", 10**9 + 5.5)
    expiry.add("late", 10**9 + 9_000_000.5)
    assert expiry.expired(10**9 + 5.9, 4) == []
    assert expiry.expired(10**9 + 6, 4) == ["soon"]
    expiry.remove("soon", 10**9 + 5.5)
    assert expiry.expired(10**9 + 8_000_000, 4) == []
    assert expiry.expired(10**9 + 10_000_000, 4) == ["late"]


@pytest.mark.parametrize("capacity", [0, -1, 1.5, "10", None, True])
def test_what_is_no_capacity(capacity):
    with pytest.raises(InvalidArgument, match="capacity must be a whole number of at least 1, got"):
        Entries(capacity, "lru", Clock(), RLock())


def test_what_is_no_policy():
    with pytest.raises(InvalidArgument, match="policy must be one of fifo, lfu, lru, sieve, got 'arc'"):
        Entries(1, "arc", Clock(), RLock())
