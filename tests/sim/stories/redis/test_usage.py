"""The usage within a Redis database, by the prefixes of its keys."""

import json
from unittest.mock import patch

import pytest

from kvstore.store.quotas import queries
from tests.sim.stages.redis_stages import RedisScript
from tests.sim.stages.script import N1, N2

MEMBERS = [f"{number:04}" + "m" * 96 for number in range(40)]
FILLINGS = {
    "string": ["SET {} " + "".join(MEMBERS)],
    "hash": ["HSET {} " + " ".join(f"{number} {each}" for number, each in enumerate(MEMBERS))],
    "list": ["RPUSH {} " + " ".join(MEMBERS)],
    "set": ["SADD {} " + " ".join(MEMBERS)],
    "zset": ["ZADD {} " + " ".join(f"1 {each}" for each in MEMBERS)],
    "stream": [
        *(f"XADD {{}} * f {each}" for each in MEMBERS),
        "XGROUP CREATE {} g 0",
        "XREADGROUP GROUP g ann STREAMS {} >",
    ],
}


def usage(script, query="redis=3", at=N2):
    return json.loads(script.ask(at, "GET", f"/v1/usage?{query}").body)


def rows(found):
    return {each["prefix"]: (each["bytes"], each["keys"]) for each in found["groups"]}


def filled(**options):
    script = RedisScript(**options)
    for kind, commands in FILLINGS.items():
        for name in (f"{kind}:a:1", f"{kind}:b"):
            replies = script.replies(script.begin(N1, *(each.format(name) for each in commands), database=3))
            assert not any(each.startswith(b"-") for each in replies)
    script.say(N1, "SET plain 1", database=3)
    script.say(N1, "SET hash:elsewhere 1", database=4)
    return script


def test_collections_count_wholly_and_add_up_to_what_a_quota_counts():
    script = filled()
    found = usage(script)
    for kind in FILLINGS:
        byte_count, key_count = rows(found)[f"{kind}:"]
        assert (byte_count > 2 * len("".join(MEMBERS)), key_count) == (True, 2), kind
    [database] = (each for each in usage(script, "")["groups"] if each.get("database") == 3)
    assert (found["bytes"], found["keys"], rows(found)[""][1]) == (database["bytes"], database["keys"], 1)
    deeper = usage(script, "redis=3&prefix=set:")
    assert (rows(deeper).keys(), deeper["bytes"]) == ({"set:a:", "set:"}, rows(found)["set:"][0])
    assert rows(usage(script, "redis=3&delimiter=%2F")).keys() == {""}


@pytest.mark.slow
@pytest.mark.parametrize("page_records", [1, 7])
def test_small_pages_read_each_record_once_also_from_a_node_without_a_replica(page_records):
    script = filled(nodes=4)
    script.split(2)
    whole, read_keys, heads_of = rows(usage(script)), [], queries.heads_of

    def counted(*arguments):
        for key, head in heads_of(*arguments):
            read_keys.append(key)
            yield key, head

    with patch.multiple(queries, PAGE_RECORDS_MAX=page_records, heads_of=counted):
        for name in script.cluster.processes:
            read_keys.clear()
            assert rows(usage(script, at=name)) == whole
            record_count = len(set(read_keys))
            # Each page also looks at the first record of the next.
            assert len(read_keys) <= record_count + record_count // page_records


def test_mistakes_are_refused():
    script = RedisScript()
    assert [usage(script, each)["status"] for each in ("redis=16", "redis=", "redis=0&etcd=")] == [400] * 3
