"""Sketches have keys of their own, because Redis' PFCOUNT changes their bytes. `test_redis_by_example.py`
compares those, and has the strings that are no sketches."""

from tests.integration.redis_comparison.draws import generates


def _sketch(draw):
    return f"sketch:{draw.randrange(4)}"


@generates("pfadd", weight=2, may_spoil=False)
def pfadd(draw, name):
    many = [draw.randbytes(draw.randrange(20)) for _ in range(draw.one(0, 0, 0, 0, 5, 200))]
    return [_sketch(draw), *draw.maybe(draw.member(), probability=0.8), *many]


@generates("pfcount")
def pfcount(draw, name):
    return draw.some(lambda: _sketch(draw) if draw.chance(0.9) else draw.key(), 3)


@generates("pfmerge", may_spoil=False)
def pfmerge(draw, name):
    return [_sketch(draw), *draw.maybe(*pfcount(draw, name), probability=0.9)]
