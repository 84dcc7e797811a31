"""The servers on which Redis' programs run: three nodes of this store, or a real Redis."""

from contextlib import contextmanager
from typing import NamedTuple

from chaos.redis_requests import STORED_PREFIX
from chaos.targets.local import free_ports
from tests.programs.running import Program, eventually, output_of
from tests.programs.stores import SETTINGS, Nodes

PATIENCE_S = 60
"""How long nodes and clients wait for a leader: on a busy machine an election can outlast their defaults."""


class RedisNodes(Nodes):
    port = "redis"
    stored_prefix = STORED_PREFIX
    settings = SETTINGS | {"timeouts": {"request_s": PATIENCE_S}}

    @staticmethod
    def answers(address):
        return redis_cli(address, "EXISTS", "any") == ["0"]


class RealRedis(NamedTuple):
    address: str
    pid: int


@contextmanager
def real_redis(directory, *options):
    """The `redis-server` on the PATH. A test that fails here too is itself wrong."""
    [port] = free_ports(1)
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--dir", directory, "--save", ""]
    with Program([*command, *options]) as server:
        eventually(lambda: RedisNodes.answers(f"127.0.0.1:{port}"))
        yield RealRedis(f"127.0.0.1:{port}", server.process.pid)


def url_of(address, database=0):
    return f"redis://{address}/{database}?socket_timeout={PATIENCE_S}"


def flags_of(address):
    host, port = address.split(":")
    return ["-h", host, "-p", port]


def redis_cli(address, *arguments, given=""):
    """The lines that it prints."""
    return output_of("redis-cli", *flags_of(address), *arguments, given=given).splitlines()
