"""`kvctl init`: writes a commented cluster.yaml."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click

from kvstore.cli import exit_codes
from kvstore.cli.cluster.shard_count import SHARD_COUNT
from kvstore.cli.command import Command
from kvstore.cli.failures import Failure
from kvstore.cli.global_settings import Settings

CLIENT_PORT = 7401
PEER_PORT = 7501
_COMMENT_COLUMN = 38
_TLS = """
# TLS is off by default. `kvctl cert` makes the files; paths are relative to this file, and {node} is the
# node's id. `client` is the port for clients, where `ca` lets them show certificates; `peer` is the port
# between nodes. With `allow_plain` both take plain connections too, while a cluster is switched over.
# tls:
#   client: {certificate: "certs/{node}.crt", key: "certs/{node}.key", ca: certs/ca.crt}
#   peer: {certificate: "certs/{node}.crt", key: "certs/{node}.key", ca: certs/ca.crt}
#   allow_plain: false"""


@click.command(cls=Command)
@click.argument("file", default="cluster.yaml")
@click.option("--name", default="demo", show_default=True, help="The cluster's name.")
@click.option(
    "--nodes", "node_count", type=click.IntRange(1, 99), default=3, show_default=True, help="Number of nodes."
)
@click.option(
    "--shards", type=SHARD_COUNT, default="auto", show_default=True, help="A power of two, or auto."
)
@click.option(
    "--replication",
    type=click.IntRange(1, 9),
    help="Replicas per shard, an odd number.  [default: 3, or 1 for fewer nodes]",
)
@click.option("--host", default="127.0.0.1", show_default=True, help="Address of all nodes, to be edited.")
@click.option("-f", "--force", is_flag=True, help="Replace FILE if it exists.")
def init(
    settings: Settings,
    file: str,
    name: str,
    node_count: int,
    shards: int | str,
    replication: int | None,
    host: str,
    force: bool,
) -> None:
    """Write FILE, a cluster.yaml with every setting, its default and an explanation. "-" writes to stdout.

    \b
    Examples:
      kvctl init
      kvctl init --nodes 5 --shards 64 --name orders orders.yaml
      kvctl init - | less
    """
    copies = replication if replication is not None else (3 if node_count >= 3 else 1)
    text = render(name=name, host=host, node_count=node_count, shards=shards, replication=copies)
    _check(text, file)
    if file == "-":
        click.echo(text, nl=False)
        return
    try:
        with Path(file).open("w" if force else "x", encoding="utf-8") as target:
            target.write(text)
    except FileExistsError:
        raise Failure(
            f"{file} exists already", exit_codes.USAGE, "repeat with --force to replace it"
        ) from None
    except OSError as error:
        raise Failure(f"{file}: {error.strerror}") from error
    settings.hint(f"wrote {file}; start a node: kvstored --config {file} --node n1")


def render(*, name: str, host: str, node_count: int, shards: int | str, replication: int) -> str:
    """Returns a cluster.yaml with the nodes n1, n2, … on consecutive ports from 7401 and 7501."""
    nodes = [
        {"id": f"n{number + 1}", "client": f"{host}:{CLIENT_PORT + number}",
         "peer": f"{host}:{PEER_PORT + number}", "host": f"h{number + 1}", "zone": "abc"[number % 3]}
        for number in range(node_count)
    ]  # fmt: skip
    return cluster_yaml(name, nodes, shards, replication) + "\n" + "\n".join(_optional()) + "\n"


def cluster_yaml(name: str, nodes: list[dict[str, str]], shards: int | str, replication: int) -> str:
    """Returns the first part of a cluster.yaml: the top-level settings and the nodes."""
    lines = [
        _line(f"cluster: {_scalar(name)}", "name; part of the cluster's identity"),
        _line(f"replication: {replication}", "replicas per shard, odd; survives the loss of fewer than half"),
        _line(f"shards: {shards}", "a power of two, or auto: more as the cluster grows"),
        _line("virtual_nodes: 64", "points on the ring per unit of weight"),
        "# After the first boot, `kvctl cluster set` changes replication and shards.",
        "",
        "# Seeds of the first boot; after it the cluster's own state is the truth. `client` and `peer` are",
        "# the addresses by which others reach the node. No two replicas of a shard are put on one `host`,",
        "# and zones are kept apart where possible. `weight: 2` gives a node twice the share.",
        "# `bind` is the IP address to listen on, where it differs from that of `client` and `peer`.",
        '# `resp: "HOST:6379"` opens a port for Redis\' clients; Lua scripts need the package lupa.',
        '# `etcd: "HOST:2379"` opens a port for etcd\'s clients; it needs the packages hpack and protobuf.',
        "nodes:",
    ]
    for node in nodes:
        members = ", ".join(f"{field}: {_scalar(value)}" for field, value in node.items())
        lines.append(f"  - {{{members}}}")
    return "\n".join(lines) + "\n"


def _line(setting: str, comment: str) -> str:
    return f"{setting:<{_COMMENT_COLUMN - 1}} # {comment}"


def _optional() -> Iterator[str]:
    from kvstore.base.config.settings import AUTO_SETTINGS, describe_settings

    yield "# What follows are the defaults: to change one, remove the # before it."
    section = None
    for path, default, description in describe_settings():
        head, _, field = path.partition(".")
        if head != section:
            section = head
            yield ""
            yield f"{head}:"
        yield _line(f"  # {field}: {'auto' if path in AUTO_SETTINGS else _scalar(default)}", description)
    yield _TLS


def _scalar(value: Any) -> str:
    """Formats a value as YAML. Text is quoted unless it is a plain word."""
    if isinstance(value, bool):
        return "true" if value else "false"
    text = str(list(value) if isinstance(value, tuple) else value)
    if not isinstance(value, str) or re.fullmatch(r"[a-z][a-z0-9_-]*", text) and text not in _YAML_WORDS:
        return text
    escaped = text.replace("\\", "\\\\").replace('"', '\\"')
    return f'"{escaped}"'


_YAML_WORDS = {"null", "true", "false", "yes", "no", "on", "off", "y", "n"}


def _check(text: str, file: str) -> None:
    """Parses the generated file as a node would, which also validates the command's options."""
    from kvstore.base.config import ConfigError, parse_config

    try:
        parse_config(text, file=file)
    except ConfigError as error:
        raise click.UsageError(str(error)) from error
