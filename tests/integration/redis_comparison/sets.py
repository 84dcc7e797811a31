from tests.integration.redis_comparison.draws import generates, page_of, shape, unordered

_ONE_MEMBER = "set:one"
"""Has one member at most, so that both servers pop the same."""


@generates("sadd", weight=4, may_spoil=False)
def sadd(draw, name):
    return [_ONE_MEMBER, "only"] if draw.chance(0.1) else members(draw, name)


@generates("srem", "smismember")
def members(draw, name):
    return [draw.key("set"), *draw.some(draw.member, 6)]


@generates("sismember")
def sismember(draw, name):
    return [draw.key("set"), draw.member()]


@generates("scard")
def key_alone(draw, name):
    return [draw.key("set")]


generates("smembers", normal=unordered)(key_alone)


@generates("smove")
def smove(draw, name):
    return [draw.key("set"), draw.key("set"), draw.member()]


@generates("spop", normal=unordered, may_spoil=False)
def spop(draw, name):
    if draw.chance(0.5):
        return [_ONE_MEMBER, *draw.maybe(1)]
    return [draw.key("set"), draw.one(0, 1000, -1, "x"), *draw.maybe("x", probability=0.1)]


@generates("srandmember", normal=shape)
def srandmember(draw, name):
    count = draw.one(draw.randint(-8, 30), draw.randint(-2, 2), 2**63 - 1, -(2**63))
    return [draw.key("set"), *draw.maybe(count, probability=0.8)]


@generates("sscan", normal=page_of(unordered), may_spoil=False)
def sscan(draw, name):
    return [draw.key("set"), draw.one(0, 0, 0, "x"), *draw.scan_options()]


@generates("sunion", "sinter", "sdiff", normal=unordered)
def combine(draw, name):
    return draw.some(lambda: draw.key("set"), 3)


@generates("sunionstore", "sinterstore", "sdiffstore")
def store(draw, name):
    return [draw.key("set"), *combine(draw, name)]


@generates("sintercard")
def sintercard(draw, name):
    keys = combine(draw, name)
    return [len(keys), *keys, *draw.maybe("LIMIT", draw.integer(-1, 3), probability=0.5)]
