"""`kvctl debug`: one archive that describes the cluster, for a bug report or a later look."""

import io
import json
import os
import platform
import re
import sys
import tarfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import UTC, datetime
from functools import partial
from typing import IO, Any

import click

from kvstore import __version__
from kvstore.base.config.addresses import split_address
from kvstore.base.encoding.cluster_status import NodeRow, decode_status, single_nodes
from kvstore.base.http.single_request import request_once
from kvstore.cli import exit_codes, output
from kvstore.cli.command import Command
from kvstore.cli.failures import Failure, writing_to, writing_whole
from kvstore.cli.global_settings import Settings
from kvstore.cli.monitoring.doctor import findings_of
from kvstore.cli.monitoring.samples import THREADS_MAX, look_up
from kvstore.client.transport.routes import address_of
from kvstore.errors import Denied, KvError, Unauthenticated

_OF_CLUSTER = {
    "cluster.json": "/v1/cluster",
    "nodes.json": "/v1/nodes",
    "shards.json": "/v1/shards",
    "meta_shard.json": "/v1/shards/meta",
}
_OF_NODE = {
    "info.json": "/v1/info",
    "ready.json": "/readyz?verbose=1",
    "metrics.txt": "/metrics",
    "debug.json": "/v1/debug",
}
STACKS_S = 10.0
"""Added to the timeout: a busy node needs several seconds to sample its stacks."""


@click.command(cls=Command)
@click.argument("file", required=False)
def debug(settings: Settings, file: str | None) -> None:
    """Collect the cluster's status, doctor's findings, and each node's settings, health checks, metrics and
    stacks into FILE, a .tar.gz; - is stdout. The archive holds no keys, values, tokens or certificates. It
    does hold addresses, paths, kvctl's operating system, and names: of clusters, hosts, zones, queues,
    quotas, policies, caches, experiments, archives and mirrors. Findings may quote a pattern or a token's id.

    Nodes that do not answer are named on stderr and in the archive's problems.txt. Needs the grant `admin`.

    \b
    Examples:
      kvctl debug
      kvctl debug incident.tar.gz
    """
    now = datetime.now(UTC)
    name = f"kvstore-debug-{now:%Y-%m-%dT%H%M%SZ}"
    path = f"{name}.tar.gz" if file is None else file
    if path == "-" and output.is_terminal():
        raise click.UsageError("- writes the archive to stdout, which is a terminal: redirect it")
    if os.path.isfile(path):
        raise Failure(f"{path} exists already", exit_codes.USAGE, "name another file")
    collector = _Collector(settings)
    collector.run()
    about = {
        "created": now.isoformat(timespec="seconds"),
        "kvctl": __version__,
        "system": platform.platform(),
    }
    collector.files["about.json"] = output.json_bytes(about, indent=2)
    collector.files["problems.txt"] = "".join(f"{each}\n" for each in sorted(collector.problems)).encode()
    with writing_to("stdout" if path == "-" else path), writing_whole("archive"), ExitStack() as stack:
        private = partial(os.open, mode=0o600)
        target = sys.stdout.buffer if path == "-" else stack.enter_context(open(path, "wb", opener=private))
        _pack(target, name, collector.files, now)
    for problem in sorted(collector.problems):
        output.warn(problem)
    if path == "-":
        return
    if settings.output is None:
        click.echo(output.escaped(path))
    settings.show_on_request({"file": path, "problems": sorted(collector.problems)})


class _Collector:
    """Takes what it can get, because the archive is needed most when the cluster is broken."""

    def __init__(self, settings: Settings) -> None:
        self.files: dict[str, bytes] = {}
        self.problems: list[str] = []
        self._unscraped: set[str] = set()
        """The nodes that need no scrape of their own, because the first live node of their machine returns
        the metrics of all its cores."""
        self._settings = settings
        self._tls = settings.tls(settings.endpoint_list())

    def run(self) -> None:
        """Raises: KvError if the caller lacks the grant; Failure if no node gives anything."""
        with self._settings.client() as client:
            found = {
                name: self._take(name, partial(client.fetch, "GET", path))
                for name, path in _OF_CLUSTER.items()
            }
            if None not in found.values():
                self._take(
                    "doctor.json", lambda: [each._asdict() for each in findings_of(client, self._settings)]
                )
        if found["nodes.json"] is None:
            addresses = {address_of(each): address_of(each) for each in self._settings.endpoint_list()}
        else:
            machines = decode_status(found["nodes.json"]["nodes"], list[NodeRow])
            for cores in (each.cores for each in machines if each.cores):
                self._unscraped |= {each.id for each in sorted(cores, key=lambda core: not core.up)[1:]}
            addresses = {node.id: node.client for node in single_nodes(machines)}
        with ThreadPoolExecutor(THREADS_MAX) as threads:
            list(threads.map(self._take_node, addresses, addresses.values()))
        # A node with TLS tells anyone whether it is ready, but that alone is not worth an archive.
        if all(name.endswith("/ready.json") for name in self.files):
            step = "check that the nodes run, and --endpoints; with TLS they need https:// and --ca"
            raise Failure(
                "\n  ".join(["no node gave its status:", *self.problems[:3]]), exit_codes.UNAVAILABLE, step
            )

    def _take(self, name: str, fetch: Callable[[], Any]) -> Any:
        try:
            found = fetch()
        except Denied, Unauthenticated:
            raise
        except KvError as error:
            self.problems.append(f"{name}: {error}")
            return None
        self.files[name] = output.json_bytes(found, indent=2)
        return found

    def _take_node(self, node: str, address: str) -> None:
        # A node names itself, so its name must not be able to leave the archive's folder.
        folder = "node-" + re.sub(r"[^\w.+-]", "_", node)
        for name, path in _OF_NODE.items():
            if path == "/metrics" and node in self._unscraped:
                continue
            timeout_s = self._settings.timeout() + (STACKS_S if name == "debug.json" else 0)
            try:
                response = request_once(
                    split_address(address),
                    path,
                    timeout_s,
                    tls=self._tls,
                    token=self._settings.token(),
                    look_up=look_up,
                )
            except (OSError, ValueError) as error:
                self.problems.append(f"node {node}: {path}: {error}")
                return
            if response.status != 200 and not (name == "ready.json" and response.status == 503):
                self.problems.append(f"node {node}: {path}: status {response.status}")
            elif name == "debug.json":
                found = json.loads(response.body)
                self.files[f"{folder}/settings.json"] = output.json_bytes(found["settings"], indent=2)
                stacks = (f"{stack} {count}\n" for stack, count in found["stacks"].items())
                self.files[f"{folder}/stacks.txt"] = "".join(stacks).encode()
            else:
                self.files[f"{folder}/{name}"] = response.body


def _pack(target: IO[bytes], folder: str, files: dict[str, bytes], now: datetime) -> None:
    with tarfile.open(fileobj=target, mode="w|gz") as archive:
        for name, content in sorted(files.items()):
            entry = tarfile.TarInfo(f"{folder}/{name}")
            entry.size, entry.mtime = len(content), int(now.timestamp())
            archive.addfile(entry, io.BytesIO(content))
    target.flush()
