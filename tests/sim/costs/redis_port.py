"""What the cost of each Redis command grows with.

`|` parts the rows. After `<` come the commands that prepare a row, with `;` between them. The string `k`, the
field `f` of the hash `h` and the first items of the list `l` and the stream `x` have the large VALUE. `s` is
a set, and `z` a sorted set. `s1` and `z1` have one member. NEW is a fresh name in each run of a row.
"""

import re
from functools import partial
from hashlib import sha1
from itertools import count

import kvstore.ports.redis.engine.commands  # noqa: F401 - fills the table
from kvstore.ports.redis.engine.table import COMMANDS
from kvstore.ports.redis.resp.port import RedisPort
from tests.sim.costs.meter import around, numbered
from tests.support.redis_calls import PortClient, packed

SCRIPT = "return(redis.call('exists','k'))"
SHA = sha1(SCRIPT.encode()).hexdigest()
LARGE = "set NEW VALUE"
PENDING = "xadd x NEW f v; xclaim x g NEW 0 NEW force justid"

LINES = {
    "": f"""
        exists k | touch k | type k | ttl k | pttl k | expiretime k | pexpiretime k
        del NEW < {LARGE} | unlink NEW < {LARGE} | set NEW v < {LARGE} | mset NEW v < {LARGE}
        setex NEW 9999 v < {LARGE} | psetex NEW 9999999 v < {LARGE} | setnx k v | msetnx k v | set k v nx
        incr n | decr n | incrby n 2 | decrby n 2 | incrbyfloat n 1 | lcs n n
        pfadd p NEW | pfcount p | pfmerge NEW p | scan 0 count 5 | dbsize | randomkey
        flushdb < select 1; {LARGE} | expire h NEW | rename NEW h < rename h NEW
        object|encoding k | object|refcount k | object|idletime none | object|freq none | memory|usage s

        hset h NEW v | hmset h NEW v | hsetnx h f v | hexists h f | hlen h
        hdel h NEW < hset h NEW VALUE | hincrby h n 1 | hincrbyfloat h n 1 | hscan h 0 count 5

        rpush l v | rpushx l v | lpop l < lpush l v | rpop l | blpop l 0 < lpush l v | brpop l 0
        lpush l2 v | lpushx l2 v | lmpop 1 l right | blmpop 0 1 l right | llen l | lindex l 100 | lset l 100 v
        lmove l l2 right left | blmove l l2 right left 0 | rpoplpush l l2 | brpoplpush l l2 0
        lrange l 100 105 | ltrim l 0 -2 | lrem l -1 NEW < rpush l NEW | lpos l2 v | linsert l2 before v w

        sadd s NEW | srem s NEW < sadd s NEW | scard s | sismember s m | smismember s m n | spop s
        smove s NEW m < sadd s m | srandmember s | sscan s 0 count 5 | sinter s s1 | sinterstore NEW s s1
        sintercard 2 s s1 | sdiff s1 s | sdiffstore NEW s1 s

        zadd z 0 NEW | zincrby z 0 m | zrem z NEW < zadd z 0 NEW | zcard z | zscore z m | zmscore z m n
        zrank z n < zadd z 0 n | zrevrank z m | zrandmember z | zscan z 0 count 5 | zpopmin z | zpopmax z
        bzpopmin z 0 | bzpopmax z 0 | zmpop 1 z min | bzmpop 0 1 z max | zrange z 100 105 | zrevrange z 0 5
        zrangebyscore z -inf +inf limit 0 5 | zrevrangebyscore z +inf -inf limit 0 5 | zrangestore NEW z 0 5
        zrangebylex z - + limit 0 5 | zrevrangebylex z + - limit 0 5 | zcount z -inf +inf | zlexcount z - +
        zremrangebyrank z 0 0 | zremrangebyscore z 1 1 < zadd z 1 n | zremrangebylex z [n [n < zadd z 0 n
        zinter 2 z z1 | zinterstore NEW 2 z z1 | zintercard 2 z z1 | zdiff 2 z1 z | zdiffstore NEW 2 z1 z

        xadd x NEW f v | xlen x | xdel x NEW < xadd x NEW f v | xtrim x minid 1 | xsetid x NEW
        xrevrange x + - count 1 | xgroup|create x NEW 0 | xgroup|setid x g $ | xgroup|createconsumer x g NEW
        xgroup|destroy x NEW < xgroup|create x NEW 0 | xgroup|delconsumer x g NEW < {PENDING}
        xack x g NEW < {PENDING}
        xclaim x g c 0 NEW < {PENDING} | xpending x g | xpending x g - + 5
        xinfo|consumers x g | xinfo|groups x

        eval {SCRIPT} 0 | eval_ro {SCRIPT} 0 | script|load {SCRIPT} | evalsha {SHA} 0 | evalsha_ro {SHA} 0
        script|exists {SHA} | script|flush | function|flush
        watch k | unwatch < watch k | multi | discard < multi | exec < watch k; multi; incr n
        publish c m | spublish c m | subscribe c | psubscribe c* | ssubscribe c | unsubscribe < subscribe c
        punsubscribe < psubscribe c* | sunsubscribe < ssubscribe c | pubsub|numsub c | pubsub|shardnumsub c
        ping | reset | select 1 | wait 0 0 | waitaof 0 0 0
    """,
    "reads:value": """
        get k | mget k | getex k ex NEW | strlen k | hstrlen h f | substr k 0 1
        getrange k 0 1 | getbit k 0 | bitcount k | bitpos k 1 | bitfield_ro k get u8 0
        expire k NEW | pexpire k NEW | expireat k 9999999999 < persist k | persist k < expire k NEW
        pexpireat k 9999999999999 < persist k
        hget h f | hmget h f | lindex l 0 | xrange x - + count 1 | xread count 1 streams x 0 | xinfo|stream x
        xreadgroup group g c count 1 streams x > < xadd x NEW f v
        xautoclaim x g c 0 3 count 1
    """,
    "writes:value": "set NEW VALUE | hset h2 NEW VALUE",
    "reads:value writes:value": f"""
        append k v | setrange k 0 NEW | setbit NEW 0 1 < {LARGE} | bitfield k incrby u8 0 1 | bitop not NEW k
        copy k NEW | rename NEW k < rename k NEW | renamenx NEW k < rename k NEW
        getset NEW v < {LARGE} | getdel NEW < {LARGE}
    """,
    "reads:keys": "info keyspace",
    # Keys and fields are stored by their hashes, so deleted ones form no run that a scan could jump over.
    "reads:deleted": "hrandfield h",
    "reads:keys reads:deleted": "keys k*",
    "reads:members reads:deleted": "hkeys h",
    "reads:members reads:deleted reads:value": "hgetall h | hvals h",
    "reads:members": "smembers s | sunion s s1 | zunion 2 z z1 | sort s alpha | sort_ro s alpha",
    "reads:members reads:value": "lpos l none",
    "reads:members writes:members": "sunionstore NEW s s1 | zunionstore NEW 2 z z1",
    "calls:subscribers": "pubsub|channels c* | pubsub|shardchannels c* | pubsub|numpat",
}
EXEMPT = {
    "echo time hello auth quit role command": "they use no keys",
    " ".join(
        each.name
        for each in COMMANDS.values()
        if re.match(r"(client|command|config|latency|sentinel|slowlog)\||.*\|help", each.name)
    ): "they describe the server and its connections",
    "flushall": "it does what FLUSHDB does, and would leave nothing for the other rows",
}


def operations():
    return [each.name for each in COMMANDS.values()]


class Caller:
    def __init__(self, node, size):
        self._node = node
        self._port = RedisPort(node.process.api.service.backend, node.process.redis.service)
        self._value = "v" * size.value
        self._numbers = count(10**7)
        self._client = PortClient(self._port)
        self._fill(size)
        self._subscriber = self._client
        for command, end in (("subscribe", ""), ("ssubscribe", ""), ("psubscribe", "*")):
            self._send(*([command, name + end] for name in numbered("other", size.subscribers)))

    def _fill(self, size):
        send, value = self._send, self._value
        gone, members = around("", size.deleted), numbered("m" * 20, size.members)
        send(["mset", *paired(gone + numbered("o", size.keys))], ["del", *gone])
        send(*(["set", key, "v", "ex", 9999] for key in numbered("t", size.keys)))
        send(["hset", "h", "f", value, *paired(gone + members)], ["hdel", "h", *gone])
        send(["sadd", "s", *gone, *members], ["srem", "s", *gone], ["sadd", "s1", "m"])
        send(["zadd", "z", *paired(gone + members)[::-1]], ["zrem", "z", *gone], ["zadd", "z1", 0, "m"])
        send(["rpush", "l", *gone, value, *members], ["lpop", "l", len(gone)], ["rpush", "l2", *members])
        send(*[["xadd", "x", "1-*", "f", "v"]] * size.deleted, ["xtrim", "x", "maxlen", 0])
        send(["xadd", "x", 2, "f", value], *[["xadd", "x", "3-*", "f", "v"]] * size.members)
        send(["xgroup", "create", "x", "g", 0], ["xreadgroup", "group", "g", "c", "streams", "x", ">"])
        # The writes of a pipeline would be merged into one version.
        for version in (*range(size.versions), value):
            send(["set", "k", version])

    def run(self, line):
        measured, _, before = line.replace("NEW", str(next(self._numbers))).partition(" < ")
        self._client = PortClient(self._port)
        for command in filter(None, (*before.split("; "), measured)):
            with self._node.measuring(command.split()[0]):
                self._send(command.replace("|", " ").replace("VALUE", self._value).split())
        self._client.connection.on_lost()

    def _send(self, *commands):
        replies = []
        self._node.process.runtime.call_soon(self._client.connection.receive, b"".join(map(packed, commands)))
        while len(replies) < len(commands):
            self._node.wait(lambda: self._client.received)
            replies += self._client.read()
        assert not [each for each in replies if isinstance(each, str) and each.startswith("-")]


def paired(names):
    return [word for name in names for word in (name, 0)]


ROWS = {
    declared: {line: partial(Caller.run, line=line) for line in re.split(r"\s*\n\s*| \| ", text.strip())}
    for declared, text in LINES.items()
}
