"""`kvctl init`: prepares a secure cluster for several machines, or writes a commented cluster.yaml."""

import re
import shutil
from collections.abc import Iterator, Mapping
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from kvstore.cli import exit_codes, output
from kvstore.cli.cluster.shard_count import SHARD_COUNT
from kvstore.cli.command import Command
from kvstore.cli.directory_argument import LocalDirectory
from kvstore.cli.failures import Failure, writing_to
from kvstore.cli.global_settings import Settings, contexts_file

if TYPE_CHECKING:
    from kvstore.base.config import Config

CLIENT_PORT = 7401
PEER_PORT = 7501
REDIS_PORT = 6379
ETCD_PORT = 2379
_COMMENT_COLUMN = 38
_TLS = """
# TLS is off by default. `kvctl cert` makes the files; paths are relative to this file, and {node} is the
# node's id. `client` is the port for clients, where `ca` lets them show certificates; `peer` is the port
# between nodes. With `allow_plain` both take plain connections too, while a cluster is switched over.
# tls:
#   client: {certificate: "certs/{node}.crt", key: "certs/{node}.key", ca: certs/ca.crt}
#   peer: {certificate: "certs/{node}.crt", key: "certs/{node}.key", ca: certs/ca.crt}
#   allow_plain: false"""
_CLOSED = """\
# The cluster is founded with authentication on, and with the user of this token. It has no effect later.
admin_token_hash: "{hashed}"

# Paths are relative to this file, and {{node}} is the node's id.
tls:
  client: {{certificate: "certs/{{node}}.crt", key: "certs/{{node}}.key", ca: certs/ca.crt}}
  peer: {{certificate: "certs/{{node}}.crt", key: "certs/{{node}}.key", ca: certs/ca.crt}}
"""


@click.command(cls=Command)
@click.argument("path", required=False)
@click.option(
    "--hosts", metavar="A,B,C", help="Prepare a secure cluster with a node on each of these machines."
)
@click.option("--name", help="The cluster's name.  [default: demo, or main with --hosts]")
@click.option("--redis", "has_redis", is_flag=True, help="Open the port for Redis' clients.")
@click.option("--etcd", "has_etcd", is_flag=True, help="Open the port for etcd's clients.")
@click.option(
    "--shards", type=SHARD_COUNT, default="auto", show_default=True, help="A power of two, or auto."
)
@click.option(
    "--replication",
    type=click.IntRange(1, 9),
    help="Replicas per shard, an odd number.  [default: 3, or 1 for fewer nodes]",
)
@click.option("--nodes", "node_count", type=click.IntRange(1, 99), help="Number of nodes.  [default: 3]")
@click.option("--host", help="Address of all nodes, to be edited.  [default: 127.0.0.1]")
@click.option("-f", "--force", is_flag=True, help="Replace the file if it exists.")
def init(
    settings: Settings,
    path: str | None,
    hosts: str | None,
    name: str | None,
    has_redis: bool,
    has_etcd: bool,
    shards: int | str,
    replication: int | None,
    node_count: int | None,
    host: str | None,
    force: bool,
) -> None:
    """With --hosts, prepare a cluster with TLS and authentication, and print the next steps. The new
    directory PATH, by default the cluster's name, gets a folder for each machine, the CA and the
    administrator's token. kvctl gets a context of that name. Nothing is ever replaced.

    Without --hosts, write only the file PATH, by default cluster.yaml, for nodes on one machine. It has every
    setting, its default and an explanation. "-" writes to stdout.

    \b
    Examples:
      kvctl init --name orders --hosts 10.0.0.1,10.0.0.2,10.0.0.3 --redis
      kvctl init
      kvctl init --nodes 5 --shards 64 --name orders orders.yaml
      kvctl init - | less
    """
    more = {**({"resp": REDIS_PORT} if has_redis else {}), **({"etcd": ETCD_PORT} if has_etcd else {})}
    if hosts is None:
        count = node_count or 3
        text = render(
            name="demo" if name is None else name,
            host="127.0.0.1" if host is None else host,
            node_count=count,
            shards=shards,
            replication=replication or _replication_for(count),
            more_ports=more,
        )
        _write_file(settings, text, "cluster.yaml" if path is None else path, force=force)
        return
    for option, value in {"--nodes": node_count, "--host": host, "--force": force or None}.items():
        if value is not None:
            raise click.UsageError(f"{option} does not go with --hosts")
    if path is not None and _address(path.strip(",").partition(",")[0]):
        raise click.UsageError(f"expected a directory, found {path}: separate --hosts by commas alone")
    ports = {"client": CLIENT_PORT, "peer": PEER_PORT, **more}
    nodes = [
        {"id": f"n{number}", **{field: f"{each}:{port}" for field, port in ports.items()}}
        for number, each in enumerate(_hosts_in(hosts), 1)
    ]
    name = "main" if name is None else name
    head = cluster_yaml(name, nodes, shards, replication or _replication_for(len(nodes)))
    _write_folders(head, name if path is None else path)


def _replication_for(node_count: int) -> int:
    return 3 if node_count >= 3 else 1


def _address(text: str) -> IPv4Address | IPv6Address | None:
    try:
        return ip_address(text.strip("[]"))
    except ValueError:
        return None


def _is_loopback(host: str) -> bool:
    return address.is_loopback if (address := _address(host)) else host == "localhost"


def _hosts_in(text: str) -> list[str]:
    """The hosts as addresses spell them: those of IPv6 in brackets."""
    hosts = []
    for each in (each.strip() for each in text.split(",")):
        if (address := _address(each)) is None:
            is_valid, host = bool(re.fullmatch(r"[a-z0-9][a-z0-9._-]*", each.lower())), each.lower()
            is_valid &= not host.rstrip(".").rpartition(".")[2].isdecimal()  # a mistyped IP address
        else:
            is_valid, host = not address.is_unspecified, f"[{address}]" if address.version == 6 else each
        if not is_valid:
            raise click.UsageError(
                f"--hosts: expected a machine's name or IP address, without a port: {each!r}"
            )
        if host in hosts:
            raise click.UsageError(f"--hosts: expected each machine once, found {each} twice")
        hosts.append(host)
    if 0 < len(local := [*filter(_is_loopback, hosts)]) < len(hosts):
        raise click.UsageError(f"--hosts: the other machines cannot reach the loopback address {local[0]}")
    return hosts


def _write_file(settings: Settings, text: str, file: str, *, force: bool) -> None:
    from kvstore.base.config.exposure import exposed_ports

    is_exposed = exposed_ports(_checked(text, file).nodes[0])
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
    if is_exposed:
        settings.hint("beyond loopback, nodes need TLS and users, as from --hosts, or KVSTORE_INSECURE=true")


def _write_folders(head: str, path: str) -> None:
    """`head` is the first part of cluster.yaml. After a failure, the directory is gone again."""
    from kvstore.cli.cluster import machine_folders
    from kvstore.cli.security.access import FIRST_ADMIN, new_token
    from kvstore.rules.access.tokens import id_and_hash

    token, _ = new_token(FIRST_ADMIN)
    text = "\n".join([head, _CLOSED.format(hashed=id_and_hash(token)), *_optional(), ""])
    config = _checked(text, "cluster.yaml")
    directory = LocalDirectory(is_written=True, may_be_file=True).convert(path, None, None)
    try:
        contents = machine_folders.contents(config, text, token)
    except ValueError as error:
        raise click.UsageError(str(error)) from error
    with writing_to(directory):
        try:
            directory.mkdir(mode=0o700, parents=True)
        except FileExistsError:
            step = "use the cluster that it describes, or choose another --name"
            raise Failure(f"{directory} exists already", exit_codes.USAGE, step) from None
    try:
        with writing_to(directory):
            for name, (content, mode) in contents.items():
                (file := directory / name).parent.mkdir(parents=True, exist_ok=True)
                file.touch(mode)
                file.write_bytes(content)
        _add_context(config.cluster, machine_folders.context(config, directory))
    except BaseException:
        shutil.rmtree(directory)
        raise
    if config.replication == 1:
        output.warn("each key has one copy: to survive the loss of a machine, a cluster needs three")
    click.echo(machine_folders.next_steps(config, directory), nl=False)


def _add_context(name: str, section: str) -> None:
    import tomllib

    file = contexts_file()
    try:
        present = file.read_text(encoding="utf-8") if file.exists() else ""
        if name in tomllib.loads(present):
            step = "choose another --name, or remove that section"
            raise Failure(f"{file} has a context [{name}] already", exit_codes.USAGE, step)
        encoded = section.encode()
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch(0o600)
        with file.open("ab") as target:
            target.write(encoded)
    except (OSError, ValueError) as error:
        raise Failure(
            f"{file}: {error}", next_step="mend it, or set XDG_CONFIG_HOME to another place"
        ) from error


def render(
    *,
    name: str,
    host: str,
    node_count: int,
    shards: int | str,
    replication: int,
    more_ports: Mapping[str, int] | None = None,
) -> str:
    """Returns a cluster.yaml with the nodes n1, n2, … on consecutive ports from 7401 and 7501, and from
    `more_ports`."""
    ports = {"client": CLIENT_PORT, "peer": PEER_PORT, **(more_ports or {})}
    nodes = [
        {"id": f"n{number + 1}", **{field: f"{host}:{port + number}" for field, port in ports.items()},
         "host": f"h{number + 1}", "zone": "abc"[number % 3]}
        for number in range(node_count)
    ]  # fmt: skip
    return "\n".join([cluster_yaml(name, nodes, shards, replication), *_optional(), _TLS, ""])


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
        '# `resp: "HOST:6379"` opens a port for Redis\' clients.',
        '# `etcd: "HOST:2379"` opens a port for etcd\'s clients.',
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


def _checked(text: str, file: str) -> Config:
    """Parses the generated file as a node would, which also validates the command's options."""
    from kvstore.base.config import ConfigError, parse_config

    try:
        return parse_config(text, file=file)
    except ConfigError as error:
        raise click.UsageError(str(error)) from error
