from tests.integration.redis_comparison.draws import FUTURE_S, generates
from tests.integration.redis_comparison.keys import time_of


def _expiry(draw):
    option = draw.one("EX", "PX", "EXAT", "PXAT")
    return [option, time_of(draw, 1000 if option[0] == "P" else 1, FUTURE_S if option.endswith("AT") else 0)]


@generates("get", "getdel", "strlen", "incr", "decr")
def key_alone(draw, name):
    return [draw.key("string")]


@generates("setnx", "getset", "append")
def key_and_value(draw, name):
    return [draw.key("string"), draw.value()]


@generates("set", weight=4)
def set_(draw, name):
    groups = [["NX"], ["xx"], ["GET"], ["KEEPTTL"], _expiry(draw), _expiry(draw)]
    return [draw.key("string"), draw.value(), *draw.options(*groups, probability=0.2)]


@generates("setex", "psetex")
def setex(draw, name):
    return [draw.key("string"), time_of(draw, 1000 if name == "psetex" else 1, 0), draw.value()]


@generates("getex")
def getex(draw, name):
    return [draw.key("string"), *draw.options(["PERSIST"], _expiry(draw), _expiry(draw), draw.maybe("NX"))]


@generates("mget")
def mget(draw, name):
    return draw.some(draw.key)


@generates("mset", "msetnx")
def mset(draw, name):
    return draw.some(lambda: [draw.key("string"), draw.value()], 3)


@generates("getrange", "substr")
def getrange(draw, name):
    return [draw.key("string"), draw.integer(-15), draw.integer(-15)]


# Redis 7.0 overflows at offsets near 2**63.
@generates("setrange")
def setrange(draw, name):
    return [
        draw.key("string"),
        draw.one(draw.randint(-1, 20), draw.randint(0, 3), 2**31, "01"),
        draw.member(),
    ]


@generates("lcs")
def lcs(draw, name):
    groups = [["IDX"], ["len"], ["WITHMATCHLEN"], ["MINMATCHLEN", draw.integer(-1, 3)]]
    return [draw.key("string"), draw.key("string"), *draw.options(*groups, probability=0.4)]


@generates("incrby", "decrby")
def incrby(draw, name):
    return [draw.key("string"), draw.integer()]


@generates("incrbyfloat", weight=2)
def incrbyfloat(draw, name):
    return [draw.key("string"), draw.float()]
