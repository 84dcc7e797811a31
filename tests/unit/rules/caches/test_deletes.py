"""The bounded memory of deletes, against a complete list of them."""

from random import Random

from kvstore.rules.caches.deletes import RecentDeletes


def test_no_delete_is_overlooked_and_none_is_made_up_within_the_bound():
    rng, recent, deleted = Random(1), RecentDeletes(4), []
    keys = [(cache, b"%d" % number) for cache in "ab" for number in range(4)]
    for _ in range(60):
        deleted.append(rng.choice(keys))
        recent.record(*deleted[-1])
        for since in range(len(deleted) + 1):
            later = set(deleted[since:])
            spared = {key for key in keys if recent.has_spared(*key, since)}
            assert spared == (set(keys) - later if len(later) <= 4 else set())
    assert not recent.has_spared("c", b"k", recent.count + 1)
