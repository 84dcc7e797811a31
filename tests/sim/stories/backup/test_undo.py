"""An undo in a live cluster, while clients write and a leader fails."""

import json

import msgspec

from kvstore.backup_format.undo import RedisChange, RedisChanges
from kvstore.ports.redis.engine.layout import Kind
from kvstore.ports.redis.resp.port import RedisPort
from tests.sim.stages.script import N1, N2, Script
from tests.support.redis_calls import PortClient


def test_a_new_leader_spares_a_key_written_after_the_preview() -> None:
    script = Script()
    script.start()
    script.lead(N1)
    process = script.process(N2)
    redis = PortClient(RedisPort(process.api.service.backend, process.redis.service), lambda: script.run(0.5))
    redis.send("MSET idle wrong busy wrong")
    [shard] = json.loads(script.ask(N2, "POST", "/v1/backup?format=2").body)["shards"]
    assert redis.send("SET busy later") == ["+OK"]
    script.kill(N1)
    script.lead(N2)

    then = bytes([Kind.STRING]) + b"then"
    changes = RedisChanges([RedisChange(key, shard["revision"], then) for key in (b"idle", b"busy")])
    headers = {"Content-Type": "application/json"}
    answer = script.ask(N2, "POST", "/v1/redis/0/undo", msgspec.json.encode(changes), headers)
    assert redis.send("GET busy") == [b"later"], "an acknowledged write is lost"
    assert (json.loads(answer.body), redis.send("GET idle")) == (
        {"outcomes": ["written", "raced"]},
        [b"then"],
    )
