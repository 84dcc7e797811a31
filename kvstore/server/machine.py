"""Decides how many cores a machine uses, and starts its single node or its supervisor."""

import logging
import socket
import sys
from collections.abc import Iterable, Iterator
from typing import Literal

from kvstore.base.config import Config, ConfigError, NodeConfig, split_address
from kvstore.base.config.cores import own_addresses, with_cores
from kvstore.base.config.settings import AUTO_CORES_MAX
from kvstore.base.runtime.linux import usable_cores
from kvstore.base.tcp.binding import bindable
from kvstore.errors import Fatal
from kvstore.files import OsFiles, explained
from kvstore.node.boot.identity import DataDirectory
from kvstore.node.cores.directories import extra_cores
from kvstore.server import check, process
from kvstore.server.supervisor import Supervisor
from kvstore.types import NodeId

log = logging.getLogger(__name__)


def core_count(config: Config, me: NodeId, option: int | Literal["auto"] | None) -> int:
    """Return how many cores to use: `option` if given, else the number in cluster.yaml. Raises `ConfigError`
    if the machine cannot have that many."""
    row, is_linux = config.node(me), sys.platform == "linux"
    count = option or row.cores or 1
    if count == "auto":
        count = min(usable_cores(), AUTO_CORES_MAX) if is_linux else 1
        log.info("cores: auto means %d here", count)
    if count == 1:
        return 1
    if not is_linux:
        raise ConfigError("cores", "", "expected 1: only Linux spreads a port's connections over processes")
    check_ports(with_cores(config, me, count))
    return count


def check_ports(config: Config) -> None:
    """Raise `ConfigError` if the address derived for one of a machine's cores collides with another address
    in the configuration."""
    taken = {address: each.id for each in config.nodes for _, address in _addresses_of(each)}
    for row in config.nodes:
        cores = range(1, row.cores + 1) if isinstance(row.cores, int) and row.cores > 1 else ()
        for _, address in _addresses_of_cores(row, cores):
            if address in taken:
                problem = f"a core of {row.id} needs {address}, an address of {taken[address]}"
                raise ConfigError(config.file, "nodes", f"{problem}: set other core_ports")
            taken[address] = row.id


def run(config: Config, me: NodeId, data: str, count: int) -> int:
    """Run the machine's nodes, and return the exit code."""
    config = with_cores(config, me, count)
    try:
        # If the number of cores was lowered, the nodes of the other cores must still run until they are
        # drained.
        cores = sorted({*range(1, count + 1), *extra_cores(OsFiles(), data)})
        if cores != [1]:
            _check_start(config, me, data, cores)
    except (Fatal, OSError) as error:
        log.critical(
            "node %s cannot start: %s", me, explained(error) if isinstance(error, OSError) else error
        )
        return 1
    if cores == [1]:
        return process.run(config, me, data)
    log.info("%s uses %d core(s)", me, count)
    return Supervisor(config, me, data, process.run).run()


def _check_start(config: Config, me: NodeId, data: str, cores: Iterable[int]) -> None:
    """Find the mistakes that restarting a node would not fix. The nodes cannot check the shared ports
    themselves: they would silently share them with another kvstored."""
    check.warnings_for(config, me, data)
    DataDirectory.open(OsFiles(), data, config.cluster, me, config_file=config.file).release()
    row = config.node(me)
    for setting, address in (*_addresses_of(row), *_addresses_of_cores(row, cores)):
        host, port = split_address(address)
        try:
            for each in bindable(row.bind or host):
                family, *_, place = socket.getaddrinfo(each, port, type=socket.SOCK_STREAM)[0]
                with socket.socket(family) as probe:
                    probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                    probe.bind(place)
        except OSError as error:
            raise Fatal(f"cannot listen on {setting} address {address}: {error.strerror or error}") from error


def _addresses_of(row: NodeConfig) -> Iterator[tuple[str, str]]:
    return ((name, getattr(row, name)) for name in ("client", "peer", "resp", "etcd") if getattr(row, name))


def _addresses_of_cores(row: NodeConfig, cores: Iterable[int]) -> Iterator[tuple[str, str]]:
    for core in cores:
        client, peer = own_addresses(row, core)
        yield "core_ports", client
        if core > 1:
            yield "core_ports", peer
