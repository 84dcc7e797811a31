"""The index of patterns omits no match, and leaves out the patterns with another start."""

from random import Random

from kvstore.ports.redis.engine.globs import PatternIndex, matcher


def test_the_candidates_hold_every_match_once_and_in_order():
    rng, index, patterns = Random(1), PatternIndex(), []
    for _ in range(500):
        pattern, name = (bytes(rng.choices(b"aab*?[]\\", k=rng.randrange(4))) for _ in range(2))
        is_known = pattern in patterns
        for each in (index, patterns) if is_known else ():
            each.remove(pattern)
        if not is_known:
            index.add(pattern)
            patterns.append(pattern)
        found = [each for each in index.candidates(name) if matcher(each)(name)]
        assert found == [each for each in patterns if matcher(each)(name)]


def test_a_channel_is_not_compared_with_the_patterns_of_other_rooms():
    index = PatternIndex()
    for room in range(1000):
        index.add(b"room:%d:*" % room)
    assert index.candidates(b"room:7:news") == [b"room:7:*"]
