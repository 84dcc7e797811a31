"""`kvctl cert ca`, `node`, `client` and `show`: the certificates of a cluster with TLS."""

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import click

from kvstore.base.user_files import read_file
from kvstore.cli import exit_codes, output
from kvstore.cli.command import LazyGroup
from kvstore.cli.directory_argument import LocalDirectory
from kvstore.cli.failures import Failure
from kvstore.cli.global_settings import Settings
from kvstore.cli.security import authority
from kvstore.cli.security.authority import KeyPair

_DIRECTORY = click.option(
    "--dir",
    "directory",
    type=LocalDirectory(is_written=True),
    default="certs",
    show_default=True,
    metavar="DIR",
    help="Directory of the certificate files.",
)
_FORCE = click.option("-f", "--force", is_flag=True, help="Replace the files if they exist.")


_DAYS = click.IntRange(1, 36_500)
_LIFE = click.option("--days", type=_DAYS, help="Days until it expires.  [default: as long as the CA]")


@click.group(cls=LazyGroup)
def cert() -> None:
    """Create and inspect the certificates of a cluster with TLS. Needs no running node.

    \b
    Examples:
      kvctl cert ca --cluster demo
      kvctl cert node n1 --host 10.0.0.1 --host n1.example.com
      kvctl cert client ann
      kvctl cert show certs/n1.crt
    """


@cert.command("ca", short_help="Create the cluster's certificate authority.")
@click.option("--cluster", help="The cluster's name.  [default: that in the cluster.yaml beside DIR]")
@click.option(
    "--days", type=_DAYS, default=authority.CA_DAYS, show_default=True, help="Days until it expires."
)
@_DIRECTORY
@_FORCE
def ca(settings: Settings, cluster: str | None, days: int, directory: Path, force: bool) -> None:
    """Create the cluster's certificate authority: ca.crt, which all nodes and clients need, and ca.key, which
    signs certificates. Keep ca.key off the nodes.

    \b
    Example:
      kvctl cert ca --cluster orders
    """
    try:
        pair = authority.make_ca(_cluster_beside(directory) if cluster is None else cluster, days)
    except ValueError as error:
        raise click.UsageError(f"--cluster: {error}") from error
    _write(settings, directory, "ca", pair, force=force)


@cert.command("node")
@click.argument("node", metavar="ID")
@click.option(
    "--host",
    "hosts",
    multiple=True,
    required=True,
    help="Name or IP address by which clients reach the node; may be repeated.",
)
@_LIFE
@_DIRECTORY
@_FORCE
def node(
    settings: Settings, node: str, hosts: tuple[str, ...], days: int | None, directory: Path, force: bool
) -> None:
    """Create ID.crt and ID.key, which a node presents to clients and to other nodes.

    \b
    Example:
      kvctl cert node n1 --host 10.0.0.1 --host n1.example.com
    """
    _write(settings, directory, node, _issue(directory, node, days, hosts), force=force)


@cert.command("client")
@click.argument("name", metavar="NAME")
@_LIFE
@_DIRECTORY
@_FORCE
def client(settings: Settings, name: str, days: int | None, directory: Path, force: bool) -> None:
    """Create NAME.crt and NAME.key for a client.

    \b
    Example:
      kvctl cert client ann
    """
    _write(settings, directory, name, _issue(directory, name, days), force=force)


@cert.command("show")
@click.argument("file", metavar="FILE")
def show(settings: Settings, file: str) -> None:
    """Show the subject, names, issuer and validity of the certificate in FILE. Warns if it expires soon, or
    if a CA certificate in FILE or in the ca.crt beside FILE expires soon or before it.

    \b
    Example:
      kvctl cert show certs/n1.crt
    """
    pem = read_file(file)
    try:
        facts = authority.describe(pem)
    except ValueError as error:
        raise Failure(f"{file}: {error}", exit_codes.USAGE) from error
    _warn(Path(file), pem)
    if settings.form() in ("json", "jsonl"):
        settings.show(facts)
        return
    width = max(map(len, facts))
    for name, value in facts.items():
        click.echo(f"{name:<{width}}  {output.cell(value)}")


def _cluster_beside(directory: Path) -> str:
    """The cluster's name in the cluster.yaml beside `directory`. A guess could spoil all certificates."""
    from kvstore.base.config import ConfigError, parse_config

    file, step = str(directory.absolute().parent / "cluster.yaml"), "name the cluster with --cluster NAME"
    try:
        return parse_config(read_file(file), file=file, is_founded=True).cluster
    except OSError as error:
        raise Failure(f"{file}: {error.strerror}", exit_codes.USAGE, step) from None
    except ConfigError as error:
        raise Failure(str(error), exit_codes.USAGE, step) from None


def _issue(directory: Path, name: str, days: int | None, hosts: Sequence[str] = ()) -> KeyPair:
    if name == "ca":
        raise click.UsageError("'ca' is the authority's own name")
    certificate, key = (Path(directory, f"ca.{kind}") for kind in ("crt", "key"))
    try:
        pair = authority.issue(read_file(str(certificate)), read_file(str(key)), name, days, hosts)
    except FileNotFoundError as error:
        raise Failure(
            f"{error.filename} is missing", exit_codes.USAGE, "create it with kvctl cert ca"
        ) from None
    except ValueError as error:
        raise Failure(str(error), exit_codes.USAGE) from error
    return pair


def _write(settings: Settings, directory: Path, name: str, pair: KeyPair, *, force: bool) -> None:
    """Writes the key before the certificate, so that a new certificate never appears without its key."""
    if not name or Path(name).name != name:
        raise click.UsageError(f"{name!r}: expected a name that is valid as a file name")
    files = {Path(directory, f"{name}.key"): pair.key, Path(directory, f"{name}.crt"): pair.certificate}
    there = [str(path) for path in files if path.exists()]
    if there and not force:
        raise Failure(
            f"{' and '.join(there)} exist already", exit_codes.USAGE, "repeat with --force to replace them"
        )
    directory.mkdir(parents=True, exist_ok=True)
    for path, content in files.items():
        _replace(path, content, mode=0o600 if path.suffix == ".key" else 0o644)
    settings.hint(f"wrote {' and '.join(map(str, files))}")
    _warn(Path(directory, f"{name}.crt"), pair.certificate)


def _warn(file: Path, pem: bytes) -> None:
    """Prints expiry warnings, even if stderr is not a terminal: a renewal script should log them."""
    ca_file, ca_pem = file.with_name("ca.crt"), b""
    with suppress(OSError):
        ca_pem = read_file(str(ca_file))
    for warning in authority.warnings(str(file), pem, str(ca_file), ca_pem):
        click.echo(f"warning: {warning}", err=True)


def _replace(path: Path, content: bytes, mode: int) -> None:
    """Replaces the file atomically. The new file has the permissions `mode` from the moment it exists."""
    draft = path.with_name(f".{path.name}.new")
    draft.unlink(missing_ok=True)
    with os.fdopen(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
        file.write(content)
    draft.replace(path)
