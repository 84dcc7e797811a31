"""`kvctl lease grant`, `keepalive`, `revoke`, `get` and `ls`."""

import time
from typing import Any

import click

from kvstore.cli import exit_codes, output
from kvstore.cli.command import LazyGroup
from kvstore.cli.failures import Failure
from kvstore.cli.global_settings import DURATION, Settings
from kvstore.client.results import LeaseInfo

_HELP = """Manage leases. When a lease expires or is revoked, the keys attached to it are deleted.

\b
Examples:
  id=$(kvctl lease grant 30s)           create a lease
  kvctl put worker/7 here --lease $id   attach a key
  kvctl lease keepalive $id --once      renew it
  kvctl lease get $id                   show its remaining time and keys
  kvctl lease revoke $id                revoke it and delete its keys
"""

lease = LazyGroup("lease", help=_HELP, no_args_is_help=True)


@lease.command("grant", is_write=True, short_help="Create a lease and print its id.")
@click.argument("ttl", type=DURATION)
@click.option("--id", "lease_id", metavar="ID", help="Use this id instead of a generated one.")
def grant(settings: Settings, ttl: float, lease_id: str | None) -> None:
    """Create a lease that expires after TTL unless it is renewed, and print its id.

    \b
    Examples:
      kvctl lease grant 30s
      kvctl lease grant 1m --id worker-7 -o json
    """
    with settings.client() as client:
        granted = client.grant(ttl, lease_id)
    settings.show_value(granted.id, {"lease": granted.id, "ttl_ms": round(granted.ttl * 1000)})


@lease.command("keepalive", short_help="Keep renewing a lease.")
@click.argument("lease_id", metavar="ID")
@click.option("--once", is_flag=True, help="Renew once and exit.")
def keepalive(settings: Settings, lease_id: str, once: bool) -> None:
    """Renew the lease ID every third of its TTL until interrupted. Exits 3 if it has expired or was revoked.

    \b
    Examples:
      id=$(kvctl lease grant 30s) && kvctl lease keepalive $id --once
      kvctl lease keepalive worker-7 &
    """
    from kvstore.client.coordination import RENEWALS_PER_TTL

    with settings.client(is_long=not once) as client:
        ttl_s = client.lease_info(lease_id).ttl_s
        until = time.monotonic() + ttl_s
        while True:
            begun = time.monotonic()
            limit_s = settings.timeout() if once else max(settings.timeout(), until - begun)
            left_s = client.keep_alive(lease_id, timeout=limit_s)
            until = begun + left_s
            settings.show_on_request({"lease": lease_id, "remaining_ms": round(left_s * 1000)})
            settings.hint(f"expires in {left_s:.1f} s")
            if once:
                return
            time.sleep(max(0.05, ttl_s / RENEWALS_PER_TTL - (time.monotonic() - begun)))


@lease.command("revoke", is_write=True, short_help="Revoke a lease and delete its keys.")
@click.argument("lease_id", metavar="ID")
def revoke(settings: Settings, lease_id: str) -> None:
    """Revoke the lease ID and delete the keys attached to it. Exits 3 if the lease does not exist.

    \b
    Examples:
      id=$(kvctl lease grant 30s) && kvctl lease revoke $id
    """
    with settings.client() as client:
        if not client.revoke(lease_id):
            raise Failure(f"lease not found: {lease_id}", exit_codes.NOT_FOUND)
    settings.hint("revoked")


@lease.command("get", short_help="Show a lease's remaining time and keys.")
@click.argument("lease_id", metavar="ID")
def get(settings: Settings, lease_id: str) -> None:
    """Show the remaining time and the keys of the lease ID. Exits 3 if the lease does not exist.

    \b
    Examples:
      id=$(kvctl lease grant 30s) && kvctl lease get $id
      kvctl lease get worker-7 -o json || true
    """
    with settings.client() as client:
        found = client.lease_info(lease_id)
    if found.has_more_keys:
        output.warn(f"the lease has more keys than the {len(found.keys):,} that are shown")
    form = settings.form()
    if form == "raw":
        for key in found.keys:
            click.echo(key)
        return
    fields = _fields(found)
    if form == "table":
        fields["keys"] = [output.printable(key) for key in found.keys]
    else:
        fields["keys"] = [output.named_bytes("key", key) for key in found.keys]
    output.show(form, fields)


@lease.command("ls", short_help="List all leases.")
def ls(settings: Settings) -> None:
    """List the leases of the cluster.

    \b
    Examples:
      kvctl lease ls
      kvctl lease ls -o jsonl
    """
    with settings.client() as client:
        found = client.leases()
    if settings.form() == "raw":
        for each in found:
            click.echo(each.id)
        return
    rows = [_fields(each) for each in found]
    settings.show_rows("leases", rows, ("lease", "ttl_ms", "remaining_ms"))


def _fields(found: LeaseInfo) -> dict[str, Any]:
    return {
        "lease": found.id,
        "ttl_ms": round(found.ttl_s * 1000),
        "remaining_ms": round(found.remaining_s * 1000),
    }
