"""Clients of the Redis and etcd ports of a `LiveCluster`'s first node."""

from kvstore.ports.etcd.api.methods import METHODS
from kvstore.ports.etcd.dispatch import EtcdPort
from kvstore.ports.redis.resp.port import RedisPort
from tests.support.etcd_calls import LocalCall
from tests.support.redis_calls import PortClient


def redis_of(cluster):
    """Returns a function that sends a pipeline, and returns its replies."""
    process = cluster._sim.processes["n1"]
    port = cluster._call(lambda: RedisPort(process.api.service.backend, process.redis.service))
    client = PortClient(port, lambda: cluster._run_until(lambda: not client.connection.is_serving))
    return lambda *commands: cluster._call(lambda: client.send(*commands))


def etcd_of(cluster):
    """Returns a function that calls a unary method, and returns its response."""
    port = cluster._call(lambda: EtcdPort(cluster._sim.processes["n1"].etcd.service))

    def call(name, fields):
        made = LocalCall(port, name, METHODS[name].request(**fields))
        cluster._run_until(lambda: made.is_ended)
        return made.result()

    return lambda name, **fields: cluster._call(lambda: call(name, fields))
