"""The rows of the Redis port.

`|` parts the rows, and after `<` come the commands that prepare one. Each row has its own keys: those of
`KEYS` exist if it names them, and NEW does not.
"""

import re
from functools import partial

from kvstore.ports.redis.resp.port import RedisPort
from tests.sim.costs.redis_port import SCRIPT, SHA, operations
from tests.sim.states.calls import PortCaller, outcome_in
from tests.sim.states.table import (
    ADDS,
    BUSY,
    CLAIMS,
    DOWN,
    FREES,
    FULL,
    LOCAL,
    MOVES,
    OK,
    QUOTA,
    READS,
    SHUT,
    VIEWS,
    WAITS,
)
from tests.support.redis_calls import PortClient, packed

DELETING = "return(redis.call('del',KEYS[1]))"
KEYS = {
    "K": "set K 1 ex 9999",
    "H": "hset H f 1 g 1",
    "L": "rpush L 1 2",
    "S": "sadd S m n",
    "Z": "zadd Z 0 m 0 n",
    "P": "pfadd P m",
    "X": "xadd X 1 f v; xgroup create X g 0; xreadgroup group g c streams X >; xadd X 2 f v",
}
LINES = {
    LOCAL: """
        hello | role | quit | reset | select 1 | multi | multi; discard | unwatch
        info server
    """,
    READS: f"""
        exists K | touch K | type K | ttl K | pttl K | expiretime K | pexpiretime K | scan 0 | keys K | dbsize
        randomkey | object|encoding K | object|refcount K | object|idletime NEW | object|freq NEW
        memory|usage K | get K | mget K | strlen K | substr K 0 1 | getrange K 0 1 | getbit K 0 | bitcount K
        bitpos K 1 | bitfield_ro K get u8 0 | lcs K K | pfcount P | sort_ro L | multi; get K; exec
        hget H f | hmget H f | hexists H f | hlen H | hstrlen H f | hscan H 0 | hrandfield H | hkeys H
        hvals H | hgetall H | llen L | lindex L 0 | lrange L 0 1 | lpos L 1
        scard S | sismember S m | smismember S m | srandmember S | sscan S 0 | smembers S | sinter S
        sintercard 1 S | sdiff S | sunion S | zcard Z | zscore Z m | zmscore Z m | zrank Z m | zrevrank Z m
        zrandmember Z | zscan Z 0 | zrange Z 0 1 | zrevrange Z 0 1 | zrangebyscore Z 0 1 | zcount Z 0 1
        zrevrangebyscore Z 1 0 | zrangebylex Z - + | zrevrangebylex Z + - | zlexcount Z - + | zinter 1 Z
        zintercard 1 Z | zdiff 1 Z | zunion 1 Z | xlen X | xrange X - + | xrevrange X + - | xpending X g
        xread streams X 0 | time | xinfo|stream X | xinfo|groups X | xinfo|consumers X g
        subscribe NEW | psubscribe NEW | ssubscribe NEW | script|exists {SHA}
        select 16; mget K L H S NEW | select 16; exists K L H S NEW
    """,
    # Some of these run in a batch at the leader. Behind the writes, they would share their refusal.
    READS.but("standby", OK): """
        watch K | function|flush | pubsub|numsub NEW | pubsub|shardnumsub NEW | pubsub|channels
        pubsub|shardchannels | pubsub|numpat
    """,
    FREES: f"""
        del K | unlink K | getdel K | expire K 99 | pexpire K 99999 | expireat K 9999999999 | persist K
        pexpireat K 9999999999999 | getex K ex 99 | hdel H f | lpop L | rpop L
        lmpop 1 L left | ltrim L 0 0 | lrem L 0 1 | srem S m | spop S | zrem Z m
        zpopmin Z | zpopmax Z | zmpop 1 Z min
        zremrangebyrank Z 0 0 | zremrangebyscore Z 0 0 | zremrangebylex Z - + | xdel X 1 | xtrim X maxlen 0
        xack X g 1 | xgroup|destroy X g | xgroup|delconsumer X g c | multi; del K; exec
        eval {DELETING} 1 K < script load {DELETING} | select 1; flushdb < select 1; set NEW v
    """,
    ADDS: """
        set NEW v | setnx NEW v | setex NEW 99 v | psetex NEW 99999 v | mset NEW v | msetnx NEW v
        getset NEW v | append K v | setrange K 9 v | setbit K 99 1 | bitfield NEW set u8 0 1 | bitop not NEW K
        incr NEW | decr NEW | incrby NEW 2 | decrby NEW 2 | incrbyfloat NEW 1 | pfadd NEW m | pfmerge NEW P
        copy K NEW | sort L store NEW | hset H n v | hmset H n v
        hsetnx H n v | hincrby H n 1 | hincrbyfloat H n 1 | rpush L v | rpushx L v | lpush L v | lpushx L v
        lset L 0 longer | linsert L before 1 v | sadd S v | sinterstore NEW S
        sdiffstore NEW S | sunionstore NEW S | zadd Z 0 v | zincrby Z 1 v | zrangestore NEW Z 0 1
        zinterstore NEW 1 Z | zdiffstore NEW 1 Z | zunionstore NEW 1 Z | xadd X 3 f v | xgroup|create X n 0
        xgroup|createconsumer X g n | multi; set NEW v; exec | eval return(redis.call('incr',KEYS[1])) 1 NEW
    """,
    MOVES: """
        rename K NEW | renamenx K NEW | lmove L NEW left left | rpoplpush L NEW | smove S NEW m
        xreadgroup group g c streams X > | xclaim X g n 0 1 | xautoclaim X g n 0 0
    """,
    LOCAL.but("standby", SHUT): "wait 0 0 | waitaof 0 0 0",
    LOCAL.but("switched away", DOWN): "ping | echo a | unsubscribe | punsubscribe | sunsubscribe",
    VIEWS: f"""
        eval_ro {SCRIPT} 0 | evalsha_ro {SHA} 0 | evalsha {SHA} 0 < script load {SCRIPT}
    """,
    READS.but("no majority", WAITS): "xread block 1 streams X 0",
    FREES.but("no majority", WAITS): """
        blpop L 1 | brpop L 1 | blmpop 1 1 L left | bzpopmin Z 1 | bzpopmax Z 1 | bzmpop 1 1 Z min
    """,
    MOVES.but("no majority", WAITS): """
        blmove L NEW left left 1 | brpoplpush L NEW 1 | xreadgroup group g c block 1 streams X >
    """,
    CLAIMS: """
        xsetid X 9 | xgroup|setid X g 0 | publish NEW v | spublish NEW v | script|load return'NEW'
        eval return'NEW' 0
    """,
}
EXEMPT = {
    " ".join(
        name
        for name in operations()
        if re.match(r"auth|(client|command|config|latency|sentinel|slowlog)\b|.*\|help", name)
    ): "they describe the server and its connections",
    "flushall script|flush": "they do what FLUSHDB does, and would leave nothing for the other rows",
}
OUTCOMES = {
    "-OOM quota": QUOTA,
    "-OOM": FULL,
    "-READONLY": SHUT,
    "-MASTERDOWN": DOWN,
    "-ERR WAIT": SHUT,
    "-TRYAGAIN": DOWN,
    "-ERR outcome unknown": DOWN,
}


class Caller(PortCaller):
    def prepare(self, line):
        command, _, before = line.partition(" < ")
        creating = [text for key, text in KEYS.items() if re.search(rf"\b{key}\b", line)]
        for commands in filter(None, (*creating, before)):
            self.do(commands)
        return self(command)

    def __call__(self, commands):
        """One pipeline on a new connection. Its outcome is that of the first error."""
        replies = []
        named = re.sub(r"\b([A-Z]|NEW)\b", rf"{self.name}\1", commands).replace("|", " ").split("; ")

        def poll(client):
            replies.extend(client.read())
            return (
                (_outcome(replies), replies)
                if replies and (len(replies) >= len(named) or client.ending)
                else None
            )

        def send():
            process = self._process
            client = PortClient(RedisPort(process.api.service.backend, process.redis.service))
            process.runtime.call_soon(
                client.connection.receive, b"".join(packed(each.split()) for each in named)
            )
            return partial(poll, client)

        return send


def _outcome(reply):
    if isinstance(reply, list):
        return next((each for each in map(_outcome, reply) if each != OK), OK)
    if not (isinstance(reply, str) and reply.startswith("-")):
        return OK
    return BUSY if re.match("-TRYAGAIN.*writes waiting", reply) else outcome_in(reply, OUTCOMES)


def _label(line):
    """It begins with the last command of the row's pipeline."""
    return " after ".join(reversed(line.partition(" < ")[0].split("; ")))


ROWS = {
    kind: {
        _label(line): partial(Caller.prepare, line=line) for line in re.split(r"\s*\n\s*| \| ", text.strip())
    }
    for kind, text in LINES.items()
}
