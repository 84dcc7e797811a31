"""A standby that has its first cut, and the rows and calls of its ports."""

from kvstore.ports.etcd.api.methods import METHODS
from kvstore.ports.etcd.dispatch import EtcdPort
from kvstore.ports.redis.engine import layout
from kvstore.store.redis.space import prefix_of
from tests.sim.stages.script import N1
from tests.sim.stages.standby import SOURCE_CLOCK_MS, Standby, cut, keys
from tests.support.etcd_calls import LocalCall

NAMES = [f"k{number}" for number in range(12)]


def all_at(value: str):
    return keys(*((name, value) for name in NAMES))


def copied(nodes: int = 1, shards: int = 2) -> Standby:
    standby = Standby(nodes=nodes, shards=shards)
    standby.claim()
    standby.feed(all_at("1"), cut(1))
    return standby


def etcd(standby: Standby, name: str, **fields) -> LocalCall:
    port = EtcdPort(standby.process(N1).etcd.service)
    call = LocalCall(port, name, METHODS[name].request(**fields), wants_stale=standby.wants_stale())
    standby.run_until(lambda: call.is_ended, 6.0, "the call is answered")
    return call


def redis_row(name: bytes, value: bytes, ttl_ms: int | None = None) -> list:
    stored = bytes([layout.Kind.STRING]) + value
    return [prefix_of(0) + layout.key_of(name), stored, None, None, ttl_ms and SOURCE_CLOCK_MS + ttl_ms]
