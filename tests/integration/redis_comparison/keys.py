from tests.integration.redis_comparison.draws import (
    FUTURE_S,
    KINDS,
    TIME_STEP_S,
    generates,
    page_of,
    shape,
    unordered,
)


def time_of(draw, per_second, origin_s):
    """Far ahead, or not above zero. Redis' DBSIZE would count a key that SET gave a time in the past."""
    if draw.chance(0.85):
        return (origin_s + draw.seconds()) * per_second
    return draw.one(0, -5, "1.5", -(2**63), 2**63 // per_second * 1000)


class _About:
    """Equal to a time nearby."""

    def __init__(self, seconds):
        self.seconds = seconds

    def __eq__(self, other):
        return isinstance(other, _About) and abs(self.seconds - other.seconds) < TIME_STEP_S / 4

    __hash__ = None


def about(per_second):
    return lambda reply: (
        _About(int(reply[1]) / per_second) if reply[0] == ":" and int(reply[1]) > 0 else reply
    )


@generates("type", "persist")
def key_alone(draw, name):
    return [draw.key()]


generates("ttl", "expiretime", normal=about(1))(key_alone)
generates("pttl", "pexpiretime", normal=about(1000))(key_alone)


@generates("del", "unlink", "exists", "touch")
def several_keys(draw, name):
    return draw.some(draw.key, 3)


@generates("rename", "renamenx")
def rename(draw, name):
    kind = draw.choice(KINDS)
    return [draw.key(kind), draw.key(kind)]


@generates("copy", weight=2)
def copy(draw, name):
    return [*rename(draw, name), *draw.maybe("REPLACE", probability=0.6), *draw.maybe("x", probability=0.05)]


@generates("expire", "pexpire", "expireat", "pexpireat")
def expire(draw, name):
    time = time_of(draw, 1000 if name[0] == "p" else 1, FUTURE_S if name.endswith("at") else 0)
    return [draw.key(), time, *draw.options(["NX"], ["xx"], ["GT"], ["LT"], probability=0.2)]


@generates("keys", normal=unordered)
def keys(draw, name):
    return [draw.pattern()]


@generates("scan", normal=page_of(unordered), may_spoil=False)
def scan(draw, name):
    return [
        draw.one(0, 0, 0, "x", 2**64),
        *draw.maybe("TYPE", draw.one(*KINDS, "SET", "x")),
        *draw.scan_options(),
    ]


@generates("memory|usage", normal=shape)
def memory_usage(draw, name):
    return [draw.key(), *draw.maybe(draw.one("SAMPLES", "SAMPLES", "x"), draw.integer(-1, 3))]


generates("object|encoding", "object|refcount", normal=shape, weight=0.3)(key_alone)


@generates("object|idletime", "object|freq", weight=0.1, may_spoil=False)
def untracked(draw, name):
    """The answers differ for a key that exists."""
    return ["never:written"]


@generates("dbsize")
def nothing(draw, name):
    return []


generates("randomkey", "time", normal=shape)(nothing)


@generates("flushdb", weight=0.03)
def flush(draw, name):
    return draw.options(["ASYNC"], ["sync"])


generates("flushall", weight=0.01, in_scripts=False)(flush)


@generates("ping", "echo", weight=0.3)
def echo(draw, name):
    return draw.maybe(draw.value(), probability=0.7)


@generates("pubsub|channels", "pubsub|shardchannels", "pubsub|numpat", weight=0.1, may_spoil=False)
def channels(draw, name):
    return draw.maybe(b"a*")


@generates("pubsub|numsub", "pubsub|shardnumsub", weight=0.1)
def subscriber_counts(draw, name):
    return [draw.member() for _ in range(draw.randint(0, 3))]


@generates("publish", "spublish", weight=0.3)
def publish(draw, name):
    return [draw.member(), draw.value()]
