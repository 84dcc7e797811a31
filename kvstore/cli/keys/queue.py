"""`kvctl queue put`, `take`, `ack`, `release`, `keepalive`, `ls` and `rm`."""

from __future__ import annotations

import math
from dataclasses import asdict
from typing import TypeVar

import click

from kvstore.cli import exit_codes, output
from kvstore.cli.command import LazyGroup
from kvstore.cli.failures import Failure
from kvstore.cli.global_settings import DURATION, DURATION_OR_ZERO, Settings
from kvstore.cli.keys.kv import key_of, value_of
from kvstore.client.clock import claim_s
from kvstore.client.plan import ApiCall
from kvstore.client.queues import QueueCalls, Taking

T = TypeVar("T")

_HELP = """Use work queues. An item that is taken comes back unless it is acknowledged within its TTL.

\b
Examples:
  kvctl queue put mail ann@example.org       append an item
  kvctl queue take mail --ttl 5m -o json     hold the first item; print it and its token
  kvctl queue ls                             count the items of all queues
  kvctl queue rm mail                        delete all its items
"""

queue = LazyGroup("queue", help=_HELP, no_args_is_help=True)


@queue.command("put", is_write=True, short_help="Append an item and print its id.")
@click.argument("name")
@click.argument("value")
def put(settings: Settings, name: str, value: str) -> None:
    """Append VALUE to the queue NAME, and print the item's id. VALUE is the text itself, "-" for stdin, or
    @FILE for a file's bytes.

    \b
    Examples:
      kvctl queue put mail ann@example.org
      echo hello | kvctl queue put mail - -o json
    """
    item_id = _call(settings, QueueCalls(key_of(name)).put(value_of(value)))
    settings.show_value(item_id, {"id": item_id})


@queue.command("take", is_write=True, short_help="Hold the first item, and print it.")
@click.argument("name")
@click.option("--ttl", type=DURATION, default="30s", show_default=True, help="It comes back after this time.")
@click.option("--wait", type=DURATION_OR_ZERO, help="Wait at most this long for an item. Default: forever.")
def take(settings: Settings, name: str, ttl: float, wait: float | None) -> None:
    """Take the first item of the queue NAME, and print its token, id, deliveries and value. With -o raw, the
    first line is the token and the rest is the value. Exits 3 if no item comes within --wait.

    \b
    Examples:
      kvctl queue take mail --wait 0 || echo empty
      kvctl queue take mail --ttl 5m --wait 1s -o json || true
    """
    with settings.client(is_long=True) as client:
        driver = client._driver
        taking = Taking(driver.core, QueueCalls(key_of(name)), ttl, claim_s)
        plan = taking.take(math.inf if wait is None else wait, settings.timeout(), driver.event())
        found = driver.claim(plan, lambda: taking.give_up(driver.event()))
    if found is None:
        raise Failure(f"no item in queue {name}", exit_codes.NOT_FOUND)
    taken, form = found[0], settings.form()
    fields = {"token": taken.token, "id": taken.id, "deliveries": taken.deliveries}
    if form == "raw":
        click.echo(taken.token)
        output.bare(taken.value, form)
    elif form == "table":
        output.show(form, fields | {"value": output.printable(taken.value)})
    else:
        output.show(form, fields | output.named_bytes("value", taken.value))


@queue.command("ack", is_write=True, short_help="Acknowledge an item, which deletes it.")
@click.argument("name")
@click.argument("token")
def ack(settings: Settings, name: str, token: str) -> None:
    """Delete the item that TOKEN holds. Exits 3 if it no longer does.

    \b
    Examples:
      kvctl queue put mail hi && kvctl queue ack mail "$(kvctl queue take mail -o raw | sed -n 1p)"
      kvctl queue ack mail 7-5f0c1e9a44d2b7c3e8a1906d || echo lost
    """
    _call(settings, QueueCalls(key_of(name)).ack(token))
    settings.hint("acknowledged")


@queue.command("release", is_write=True, short_help="Give an item back.")
@click.argument("name")
@click.argument("token")
@click.option("--delay", type=DURATION_OR_ZERO, default="0", help="No take gets the item for this long.")
def release(settings: Settings, name: str, token: str, delay: float) -> None:
    """Give the item that TOKEN holds back to its queue. Exits 3 if TOKEN no longer holds it.

    \b
    Examples:
      kvctl queue put mail hi && kvctl queue release mail "$(kvctl queue take mail -o raw | sed -n 1p)"
      kvctl queue release mail 7-5f0c1e9a44d2b7c3e8a1906d --delay 1m || echo lost
    """
    _call(settings, QueueCalls(key_of(name)).release(token, delay))
    settings.hint("given back")


@queue.command("keepalive", short_help="Hold an item for another TTL.")
@click.argument("name")
@click.argument("token")
def keepalive(settings: Settings, name: str, token: str) -> None:
    """Hold the item of TOKEN for another TTL. Exits 3 if TOKEN no longer holds it.

    \b
    Examples:
      kvctl queue put mail hi && kvctl queue keepalive mail "$(kvctl queue take mail -o raw | sed -n 1p)"
      kvctl queue keepalive mail 7-5f0c1e9a44d2b7c3e8a1906d || echo lost
    """
    left_s = _call(settings, QueueCalls(key_of(name)).keep(token))
    settings.show_on_request({"ttl_ms": round(left_s * 1000)})
    settings.hint(f"comes back in {left_s:.1f} s")


@queue.command("ls", short_help="List queues, and count their items.")
@click.argument("prefix", default="")
def ls(settings: Settings, prefix: str) -> None:
    """List the queues that have items, and whose names begin with PREFIX.

    \b
    Examples:
      kvctl queue ls
      kvctl queue ls mail -o jsonl
    """
    with settings.client() as client:
        found = client.queues(prefix)
    if settings.form() == "raw":
        for each in found:
            click.echo(each.name)
        return
    settings.show_rows("queues", map(asdict, found), ("name", "waiting", "held"))


@queue.command("rm", is_write=True, short_help="Delete all items of a queue.")
@click.argument("name")
def rm(settings: Settings, name: str) -> None:
    """Delete all items of the queue NAME, also those that are held.

    \b
    Examples:
      kvctl queue rm mail
      kvctl queue rm mail --timeout 5m -o json
    """
    count = _call(settings, QueueCalls(key_of(name)).delete())
    settings.show_on_request({"deleted": count})
    settings.hint(f"deleted {count}")


def _call(settings: Settings, call: ApiCall[T]) -> T:
    with settings.client() as client:
        return client._driver.call(call, None)
