"""The most expensive request of each Redis command.

A command's family decides which key it gets. One that takes only keys needs no line here: it gets that key,
or all keys if it takes many. The others have lines of words, in which these stand for more:

| word | stands for |
|---|---|
| `KEY` | the family's large collection, or one of the large strings |
| `KEYS` | all large strings; or the collection three times |
| `ITEM`, `ITEMS` | one, or as many as fit, of the collection's fields, members or ids |
| `VALUE`, `LARGEST` | 1 MiB; and nearly as much as a command may have |
| `SQUARE` | the longest string that LCS compares with itself |
| `MANY` | a count that is larger than any collection |
| `NEW`, `NEW_MEMBER` | a new name each time: a short one, or the longest |
| `A+B*` | the words A and B, as often as they fit |
| `KEYS_AND_X`, `ITEMS_AND_X` | each with a short value after it |
| `COUNTED_KEYS` | the number of `KEYS`, and then these |
"""

import re
from contextlib import closing
from functools import partial
from hashlib import sha1
from itertools import chain, count, cycle, islice

import kvstore.ports.redis.engine.commands  # noqa: F401 - fills the table
from kvstore.base.config.settings import MIB
from kvstore.ports.redis.engine.database import MEMBER_BYTES_MAX
from kvstore.ports.redis.engine.requests import ARGUMENT_BYTES
from kvstore.ports.redis.engine.table import ALL_KEYS, COMMANDS, ONE_KEY
from kvstore.ports.redis.resp.client_commands import LABEL_BYTES_MAX
from tests.integration.most_expensive.nodes import DEFAULTS, VALUE, WAIT_S, Case, Cases, pieces
from tests.support.real_redis import RespPeer

BYTES_MAX = DEFAULTS.redis.write_bytes_max - 64 * 1024
REFUSAL = re.compile(
    rb"larger than (redis\.\w+)|more than (\d+ records)|(redis\.script_\w+)|(the limit is \d+)|(\d+ patterns)"
    rb"|its (limit of \d+ s)|ran past (timeouts\.request_s)|(Authentication is off)"
)
"""By a limit on what a command causes, or of AUTH. None is so large that it is refused before it runs."""
OVER_ALL = "for _, key in ipairs(KEYS) do %s end".replace(" ", "\t")
HOLDING = "local\tt={}\t" + OVER_ALL % "t[#t+1]=(redis.call('get',key)or'')..#t"
SHA = sha1(HOLDING.encode()).hexdigest()

KEEPING = f"""
    set KEY LARGEST get; set KEY VALUE | setnx KEY LARGEST | setex KEY 9999 VALUE | psetex KEY 9999999 VALUE
    getset KEY VALUE | getex KEY ex 9999 | msetnx NEW+VALUE*; msetnx NEW+x*; msetnx KEYS_AND_X
    append KEY VALUE | getrange KEY 0 -1 | substr KEY 0 -1 | setrange KEY 7000000 VALUE
    incrby KEY 1 | decrby KEY 1 | incrbyfloat KEY 1 | lcs KEY KEY
    set a SQUARE; lcs a a idx

    getbit KEY 0 | setbit KEY 60000000 1 | bitcount KEY | bitpos KEY 0 | bitop xor NEW KEYS
    bitfield KEY incrby+i64+NEW+1* | bitfield_ro KEY get+i64+NEW*
    pfadd sketch LARGEST; pfadd sketch NEW* | pfadd sketch NEW*; pfcount sketch*
    pfadd sketch NEW*; pfmerge sketch*

    sort KEY alpha store NEW; rpush numbers NEW*; sort numbers by w*x get # store NEW
    sort_ro KEY alpha; rpush numbers NEW*; sort_ro numbers desc

    rename KEY KEY | renamenx KEY NEW | copy KEY KEY replace | keys * | scan 0 count MANY type string
    expire KEY 9999 | pexpire KEY 9999999 | expireat KEY 9999999999 | pexpireat KEY 9999999999999

    eval {HOLDING} COUNTED_KEYS | eval_ro {HOLDING} COUNTED_KEYS | script|load LARGEST_SCRIPT
    script|load {HOLDING}; evalsha {SHA} COUNTED_KEYS | script|load {HOLDING}; evalsha_ro {SHA} COUNTED_KEYS
    script|exists {SHA}* | script|flush | function|flush

    hsetnx KEY NEW LARGEST | hget KEY ITEM | hmget KEY ITEMS | hexists KEY ITEM | hstrlen KEY ITEM
    hincrby KEY ITEM 1 | hincrbyfloat KEY ITEM 1 | hscan KEY 0 count MANY; hscan KEY 0 count MANY match none
    hrandfield KEY MANY; hrandfield KEY -1000; hrandfield KEY MANY withvalues
    hmset KEY NEW+VALUE*; hmset NEW NEW+x*

    lpush KEY VALUE* | rpush KEY LARGEST | lpushx KEY x* | rpushx KEY x* | lpop KEY MANY | rpop KEY MANY
    blpop KEYS 0 | brpop KEYS 0 | lmpop 1 KEY left count MANY | blmpop 0 1 KEY right count MANY
    lmove KEY KEY left right | rpoplpush KEY KEY | blmove KEY KEY left right 0 | brpoplpush KEY KEY 0
    lindex KEY -1 | lset KEY 1 LARGEST | lrange KEY 0 -1 | linsert KEY before none VALUE
    lpos KEY VALUE count 0

    sadd KEY NEW_MEMBER*; sadd NEW NEW* | sismember KEY ITEM | smismember KEY ITEMS | smove KEY NEW ITEM
    spop KEY MANY | srandmember KEY MANY; srandmember KEY -MANY
    sscan KEY 0 count MANY; sscan KEY 0 count MANY match none
    sdiff KEY none
    sunionstore NEW KEY KEY | sintercard 2 KEY KEY | sinterstore NEW KEY KEY | sdiffstore NEW KEY none

    zadd KEY 1+NEW_MEMBER*; zadd NEW 1+NEW* | zincrby KEY 1 ITEM | zscore KEY ITEM | zmscore KEY ITEMS
    zrank KEY ITEM | zrevrank KEY ITEM | zscan KEY 0 count MANY; zscan KEY 0 count MANY match none
    zrange KEY 0 -1 withscores | zrevrange KEY 0 -1 | zrangebyscore KEY -inf +inf
    zrevrangebyscore KEY +inf -inf | zrangebylex KEY - + | zrevrangebylex KEY + -
    zcount KEY -inf +inf | zlexcount KEY - + | zpopmin KEY MANY | zpopmax KEY MANY
    bzpopmin KEYS 0 | bzpopmax KEYS 0 | zmpop 1 KEY min count MANY | bzmpop 0 1 KEY max count MANY
    zunionstore NEW 2 KEY KEY | zinterstore NEW 2 KEY KEY | zrem KEY ITEMS
    zunion 2 KEY KEY | zinter 2 KEY KEY | zdiff 2 KEY none | zdiffstore NEW 2 KEY none | zintercard 2 KEY KEY
    zrangestore NEW KEY 0 -1 | zrandmember KEY MANY; zrandmember KEY -MANY withscores

    xadd KEY * f LARGEST; xadd KEY * NEW+x* | xrange KEY - + | xrevrange KEY + - | xread streams KEY 0
    xgroup|create KEY NEW_MEMBER 0 | xgroup|setid KEY g 0 | xgroup|createconsumer KEY g NEW_MEMBER
    xgroup|setid KEY g 0; xreadgroup group g c streams KEY >; xreadgroup group g c streams KEY 0
    xclaim KEY g c 0 ITEMS force justid; xclaim KEY g d 0 ITEMS | xautoclaim KEY g e 0 0 count MANY
    xpending KEY g; xpending KEY g - + MANY | xinfo|stream KEY; xinfo|stream KEY full count 0
    xinfo|groups KEY | xinfo|consumers KEY g | xsetid KEY 9999999999999
    xclaim KEY g c 0 ITEMS force justid; xack KEY g ITEMS
    xclaim KEY g c 0 ITEMS force justid; xgroup|delconsumer KEY g c

    ping LARGEST | echo LARGEST | publish channel LARGEST | hello 2 setname x | auth LARGEST | select 0
    client|setname LABEL | client|setinfo lib-name LABEL | config|get ** | info everything keyspace
    wait MANY 100 | waitaof 1 MANY 100 | sentinel|get-master-addr-by-name LARGEST | sentinel|master target
    sentinel|replicas target | sentinel|slaves target | sentinel|sentinels target
    command | command|info get* | command|docs get* | client|list | quit
    client|kill type master | slowlog|get -1 | latency|history x | latency|histogram x* | latency|reset x*
    object|encoding KEY | object|refcount KEY | object|idletime NEW | object|freq NEW
    pubsub|channels * | pubsub|numsub NEW* | watch KEYS
    pubsub|shardchannels * | pubsub|shardnumsub NEW* | spublish channel LARGEST
    multi; discard
"""
USING_UP = """
    mset KEYS_AND_X | del KEYS | unlink KEYS | flushdb | flushall | hset KEY ITEMS_AND_X | hdel KEY ITEMS
    ltrim KEY 1 0 | lrem KEY 0 VALUE | srem KEY ITEMS | xtrim KEY maxlen 0 | xdel KEY ITEMS
    xgroup|destroy KEY g
    zremrangebyrank KEY 0 -1 | zremrangebyscore KEY -inf +inf | zremrangebylex KEY - +
"""
"""After each of these, the family's data is stored again."""
NOT_NUMBERS = re.compile(rb"not an? (valid )?(integer|float)")
"""What the commands that count say of a large value."""

EXEMPT = {}


class Redis:
    def __init__(self, nodes):
        self.nodes = nodes
        host, _, port = nodes.cluster.redis[nodes.asked].partition(":")
        self.peer = RespPeer((host, int(port)), WAIT_S)

    def close(self):
        self.peer.close()

    def __call__(self, *commands):
        """Sends a pipeline, and returns its last reply. Each error must name a limit."""
        self.nodes.sent |= {words[0].decode() for words in commands}
        replies = self.peer.exchange([[*words[0].split(b"|"), *words[1:]] for words in commands])
        for words, (kind, text) in zip(commands, replies, strict=True):
            if kind == "-" and not (re.search(b"incr|decr", words[0]) and NOT_NUMBERS.search(text)):
                found = REFUSAL.search(text)
                assert found, f"{words[0]}: {text}"
                self.nodes.refusals.add(found[found.lastindex].decode())
        return replies[-1][1]

    def items(self, family):
        """Stores the family's data, and returns the names of its strings, or the items of its collection."""
        return self.nodes.stock(family, partial(self._fill, family))

    def _fill(self, family, values):
        key = family.encode()
        if family != "strings":
            values = self.nodes.size.other_values
            self([b"del", key])
        names = [b"%04d" % number for number in range(values)]
        if family == "sets":
            # A member is stored twice.
            names = [member(number) for number in range(values * MIB // MEMBER_BYTES_MAX // 2)]
            commands = ([b"sadd", key, *some] for some in pieces(names, 200))
        elif family == "sorted_sets":
            commands = ([b"zadd", key, b"0", name + VALUE] for name in names)
            names = [name + VALUE for name in names[:8]]
        elif family == "streams":
            names = [b"1-%d" % number for number in range(values)]
            entries = ([b"xadd", key, name, b"f", VALUE] for name in names)
            commands = chain([[b"xgroup", b"create", key, b"g", b"0", b"mkstream"]], entries)
        else:
            start = {"strings": [b"set"], "hashes": [b"hset", key], "lists": [b"rpush", key]}[family]
            commands = ([*start, *[name] * (family != "lists"), VALUE] for name in names)
        for words in commands:
            assert self.peer.exchange([words])[0][0] != "-"
        return names

    def fitting(self, groups):
        """The words of as many of the groups as one command may have."""
        words, byte_count = [], 0
        for group in islice(groups, self.nodes.size.words):
            byte_count += sum(len(word) + ARGUMENT_BYTES for word in group)
            if byte_count > BYTES_MAX:
                break
            words += group
        return words

    def expand(self, word, family):
        if word.endswith("*") and len(word) > 1:
            parts = word[:-1].split("+")
            return self.fitting([b for part in parts for b in self.expand(part, family)] for _ in count())
        if word in ("NEW", "NEW_MEMBER"):
            number = next(self.nodes.stocks.setdefault("numbers", count(10**6)))
            return [b"%d" % number if word == "NEW" else member(number)]
        if not re.search("KEY|ITEM", word) or "\t" in word:
            return [CONSTANTS[word]() if word in CONSTANTS else word.encode()]
        items = self.items(family)
        if word == "KEY" and family == "strings":
            return [next(self.nodes.stocks.setdefault("turns", cycle(items[: self.nodes.size.other_values])))]
        if word in ("KEY", "KEYS") and family != "strings":
            return [family.encode()] * (1 if word == "KEY" else 3)
        if word == "ITEM":
            return items[-1:]
        found = self.fitting([item, b"x"] if word.endswith("_AND_X") else [item] for item in items)
        return [b"%d" % len(found), *found] if word == "COUNTED_KEYS" else found


CONSTANTS = {
    "VALUE": lambda: VALUE,
    "LARGEST": lambda: b"v" * BYTES_MAX,
    "LARGEST_SCRIPT": lambda: b"return '%b'" % (b"v" * BYTES_MAX),
    "SQUARE": lambda: bytes(range(256)) * 45,
    "LABEL": lambda: b"n" * LABEL_BYTES_MAX,
    "MANY": lambda: b"1000000000",
    "-MANY": lambda: b"-1000000000",
}


def member(number):
    return (b"%08d" % number).ljust(MEMBER_BYTES_MAX, b"m")


def family_of(name):
    family = COMMANDS[name.encode()].family
    if family == "sorting":
        return "lists"
    return family if family in FAMILIES else "strings"


def case_of(line, uses_up=False):
    """A line has commands with `;` between them, and is the case of the last one."""
    commands = [each.split(" ") for each in line.split("; ")]
    name = commands[-1][0]
    family = family_of(name)
    uses_up = uses_up or ("pop" in name and "MANY" in line)

    def run(redis):
        if COMMANDS[name.encode()].family == "keys":
            redis.items(family)
        for words in commands:
            redis([each for word in words for each in redis.expand(word, family)])
        if uses_up and not redis.nodes.refusals:
            for used in FAMILIES if name.startswith("flush") else [family]:
                redis.nodes.stocks.pop(used, None)

    return Case(name.replace("|", "_"), tuple(words[0] for words in commands), run)


def lines_of(text):
    return [line.strip() for line in re.split(r"\n| \| ", text) if line.strip()]


def lines_by_rule():
    """For the commands that take nothing but keys."""
    for command in COMMANDS.values():
        if command.key_positions == ALL_KEYS and "readonly" in command.flags and command.name != "pfcount":
            yield f"{command.name} KEYS"
        elif command.key_positions == ONE_KEY and command.arity == 2:
            yield f"{command.name} KEY"
        elif command.arity == command.name_words and command.name not in ("multi", "exec", "discard"):
            yield command.name


FAMILIES = ("strings", "hashes", "lists", "sets", "sorted_sets", "streams")
CASES = Cases(map(case_of, (*lines_by_rule(), *lines_of(KEEPING))))


@CASES.add("multi", "exec", "get")
def pipeline_and_multi(redis):
    keys = redis.items("strings")
    redis(*([b"get", key] for key in keys))
    for command in ([b"get"], [b"strlen"], [b"append", b"x"], [b"expire", b"9999"]):
        queued = ([command[0], key, *command[1:]] for key in keys)
        redis([b"watch", *keys], [b"multi"], *queued, [b"exec"])


@CASES.add("copy")
def copies_of_collections(redis):
    for family in FAMILIES[1:]:
        redis.items(family)
        redis([b"copy", family.encode(), b"copied", b"replace"])


@CASES.add("config|set")
def key_events(redis):
    setting = [b"config|set", b"notify-keyspace-events"]
    names = redis.fitting([b"event%d" % number] for number in count())
    redis([*setting, b"AnKE" * (len(VALUE) // 4)])
    try:
        redis([b"mset", *(word for name in names[:20_000] for word in (name, b""))])
        redis([b"del", *names])
        redis([b"del", *names[:20_000]])
    finally:
        redis([*setting, b""])


@CASES.add("subscribe", "psubscribe", "ssubscribe", "unsubscribe", "punsubscribe", "sunsubscribe")
def subscriptions(redis):
    for kind in (b"", b"p", b"s"):
        start, end = kind + b"subscribe", kind + b"unsubscribe"
        names = redis.fitting([b"%01000d" % number] for number in count())
        redis([start, *names])
        for _ in names[1:]:
            redis.peer.read()
        with closing(Redis(redis.nodes).peer) as publisher:
            publisher.exchange([[b"spublish" if kind == b"s" else b"publish", names[0], VALUE]])
        assert redis.peer.read()[1][-1][1] == VALUE
        redis([end])
        for _ in names[1:]:
            redis.peer.read()


@CASES.add("memory|usage")
def memory_usage(redis):
    for family in FAMILIES[1:]:
        redis.items(family)
        assert redis([b"memory|usage", family.encode(), b"samples", b"0"])


@CASES.add("select")
def database_of_the_http_keys(redis):
    redis([b"select", b"16"])
    keys = [b"{a}%d" % number for number in range(redis.nodes.size.other_values)]
    for key in keys:
        redis([b"set", key, VALUE])
    most = islice(cycle(keys), DEFAULTS.limits.batch_ops_max)
    for words in ([b"mget", *most], [b"exists", *keys], [b"keys", b"*"], [b"dbsize"], [b"del", *keys]):
        redis(words)


CASES += (case_of(line, uses_up=True) for line in lines_of(USING_UP))
