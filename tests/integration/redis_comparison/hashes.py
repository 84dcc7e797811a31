from tests.integration.redis_comparison.draws import generates, page_of, shape, unordered, unordered_pairs


@generates("hset", "hmset", weight=2)
def hset(draw, name):
    return [draw.key("hash"), *draw.some(lambda: [draw.member(), draw.value()])]


@generates("hsetnx")
def hsetnx(draw, name):
    return [draw.key("hash"), draw.member(), draw.value()]


@generates("hget", "hexists", "hstrlen")
def one_field(draw, name):
    return [draw.key("hash"), draw.member()]


@generates("hmget", "hdel")
def fields(draw, name):
    return [draw.key("hash"), *draw.some(draw.member, 6)]


@generates("hlen")
def key_alone(draw, name):
    return [draw.key("hash")]


generates("hkeys", "hvals", normal=unordered)(key_alone)
generates("hgetall", normal=unordered_pairs)(key_alone)


@generates("hincrby", "hincrbyfloat")
def increment(draw, name):
    return [draw.key("hash"), draw.member(), draw.integer() if name == "hincrby" else draw.float()]


@generates("hscan", normal=page_of(unordered_pairs), may_spoil=False)
def hscan(draw, name):
    return [draw.key("hash"), draw.one(0, 0, 0, "x"), *draw.scan_options()]


@generates("hrandfield", normal=shape)
def hrandfield(draw, name):
    count = draw.one(draw.randint(-8, 30), draw.randint(-2, 2), 2**63 - 1, -(2**63))
    return [draw.key("hash"), *draw.maybe(count, *draw.maybe("WITHVALUES", probability=0.5), probability=0.8)]
