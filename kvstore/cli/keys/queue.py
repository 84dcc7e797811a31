"""`kvctl queue`: the items of work queues, their dead letters and their schedules."""

import math
from collections.abc import Callable, Iterator
from dataclasses import asdict
from datetime import datetime
from functools import partial
from typing import Any

import click

from kvstore.cli import exit_codes, output
from kvstore.cli.arguments import value_argument, value_of
from kvstore.cli.command import LazyGroup
from kvstore.cli.failures import Failure
from kvstore.cli.global_settings import DURATION, DURATION_OR_ZERO, Settings
from kvstore.cli.keys.kv import key_of
from kvstore.client import steps
from kvstore.client.base.scheduler import Scheduler
from kvstore.client.clock import claim_s
from kvstore.client.queue_takes import Taking
from kvstore.client.queues import HeldItem, QueueCalls, QueueItem
from kvstore.client.schedules import Schedule, ScheduleCalls, declaration
from kvstore.client.transport.plan import ApiCall

_HELP = """Use work queues. An item that is taken comes back unless it is acknowledged within its TTL.

\b
Examples:
  kvctl queue put mail ann@example.org       append an item
  kvctl queue take mail --ttl 5m -o json     hold the first item; print it and its token
  kvctl queue ls                             count the items of all queues
  kvctl queue waiting mail                   list the items that wait for a worker
  kvctl queue running mail                   list the items that workers hold
  kvctl queue dead mail                      list its dead letters
  kvctl queue schedules                      list the schedules of periodic jobs
  kvctl queue rm mail                        delete all its items
"""

queue = LazyGroup("queue", help=_HELP, no_args_is_help=True)


@queue.command("put", is_write=True, short_help="Append an item and print its id.")
@click.argument("name")
@value_argument()
@click.option("--delay", type=DURATION_OR_ZERO, default="0", help="No take gets the item for this long.")
def put(settings: Settings, name: str, value: str, is_text: bool, is_file: bool, delay: float) -> None:
    """Append VALUE to the queue NAME, and print the item's id. VALUE is the text itself, "-" for stdin, or
    @FILE for a file's bytes. After --, a VALUE of these forms needs --text or --file.

    \b
    Examples:
      kvctl queue put mail ann@example.org
      echo hello | kvctl queue put mail - -o json
    """
    content = value_of(value, is_text=is_text, is_file=is_file)
    item_id = _call(settings, QueueCalls(key_of(name)).put(content, delay))
    settings.show_value(item_id, {"id": item_id})


@queue.command("take", is_write=True, short_help="Hold the first item, and print it.")
@click.argument("name")
@click.option("--ttl", type=DURATION, default="30s", show_default=True, help="It comes back after this time.")
@click.option("--wait", type=DURATION_OR_ZERO, help="Wait at most this long for an item. Default: forever.")
@click.option(
    "--max-deliveries",
    type=click.IntRange(1),
    metavar="N",
    help="An item that fails N times becomes a dead letter.",
)
@click.option("--ordered", is_flag=True, help="An item that has come back always goes ahead of new ones.")
def take(
    settings: Settings, name: str, ttl: float, wait: float | None, max_deliveries: int | None, ordered: bool
) -> None:
    """Take the first item of the queue NAME, and print its token, id, deliveries and value. With -o raw, the
    first line is the token and the rest is the value. Exits 3 if no item comes within --wait.

    \b
    Examples:
      kvctl queue take mail --wait 0 || echo empty
      kvctl queue take mail --ttl 5m --wait 1s -o json || true
    """
    with settings.client(is_long=True) as client:
        driver = client._driver
        taking = Taking(driver.core, QueueCalls(key_of(name), max_deliveries, ordered), claim_s)
        plan = taking.take(ttl, math.inf if wait is None else wait, settings.timeout(), driver.event())
        found = driver.claim(plan, lambda: taking.give_up(driver.event()))
    if found is None:
        raise Failure(f"no item in queue {name}", exit_codes.NOT_FOUND)
    taken, form = found[0], settings.form()
    fields = {"token": taken.token, "id": taken.id, "deliveries": taken.deliveries}
    if form == "raw":
        click.echo(taken.token)
        output.bare(taken.value, form)
    else:
        output.show(form, fields | _value_field(taken.value, form))


@queue.command("peek", short_help="Print the first item without taking it.")
@click.argument("name")
def peek(settings: Settings, name: str) -> None:
    """Print the id, deliveries and value of the item that a take would get; with -o raw, only the value.
    Exits 3 if there is none.

    \b
    Examples:
      kvctl queue peek mail || echo empty
      kvctl queue put mail hi && kvctl queue peek mail -o json
    """
    item, form = _call(settings, QueueCalls(key_of(name)).peek()), settings.form()
    if item is None:
        raise Failure(f"no item in queue {name}", exit_codes.NOT_FOUND)
    if form == "raw":
        output.bare(item.value, form)
    else:
        output.show(form, {"id": item.id, "deliveries": item.deliveries} | _value_field(item.value, form))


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
@click.option("--error", default="", metavar="TEXT", help="Why the job failed. A dead letter shows it.")
def release(settings: Settings, name: str, token: str, delay: float, error: str) -> None:
    """Give the item that TOKEN holds back to its queue. Exits 3 if TOKEN no longer holds it.

    \b
    Examples:
      kvctl queue put mail hi && kvctl queue release mail "$(kvctl queue take mail -o raw | sed -n 1p)"
      kvctl queue release mail 7-5f0c1e9a44d2b7c3e8a1906d --delay 1m || echo lost
    """
    _call(settings, QueueCalls(key_of(name)).release(token, delay, error))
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
    """List the queues that have items, and whose names begin with PREFIX. Delayed items count as held.
    OLDEST is how long the oldest waiting item has been ready.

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
    rows = [asdict(each) for each in found]
    for row in rows if settings.form() == "table" else ():
        row["oldest"] = f"{row['oldest_s']:.0f}s" if row["waiting"] and row["oldest_s"] is not None else None
    settings.show_rows("queues", rows, ("name", "waiting", "held", "dead", "oldest"))


@queue.command("waiting", short_help="List the items that a take can get now.")
@click.argument("name")
def waiting(settings: Settings, name: str) -> None:
    """List the items of the queue NAME that wait for a worker: first those whose hold or delay has ended,
    and then the new ones in their order.

    \b
    Examples:
      kvctl queue waiting mail
      kvctl queue waiting mail -o jsonl
    """
    _show_items(settings, name, "waiting")


@queue.command("running", short_help="List the items that workers hold.")
@click.argument("name")
def running(settings: Settings, name: str) -> None:
    """List the items of the queue NAME that workers hold. AGE is the time since each was taken.

    \b
    Examples:
      kvctl queue running mail
      kvctl queue running mail -o jsonl
    """
    _show_held(settings, name, "running", "age")


@queue.command("delayed", short_help="List the items whose delay has not passed.")
@click.argument("name")
def delayed(settings: Settings, name: str) -> None:
    """List the items of the queue NAME that were put or given back with a delay, the earliest first.

    \b
    Examples:
      kvctl queue delayed mail
      kvctl queue delayed mail -o jsonl
    """
    _show_held(settings, name, "delayed", "due_in")


def _show_held(settings: Settings, name: str, state: str, column: str) -> None:
    def rows() -> Iterator[dict[str, Any]]:
        for item in _items(settings, partial(QueueCalls(key_of(name)).held_page, state)):
            row: dict[str, Any] = {"id": item.id, "deliveries": item.deliveries, "error": item.error}
            seconds = row[f"{column}_s"] = getattr(item, f"{column}_s")
            if settings.form() in ("table", "raw"):
                row[column] = None if seconds is None else f"{seconds:.0f}s"
            yield row | _value_field(item.value, settings.form())

    settings.show_rows("items", rows(), ("id", "deliveries", column, "value", "error"))


@queue.command("cancel", is_write=True, short_help="Delete a waiting, delayed or running item.")
@click.argument("name")
@click.argument("item_id", metavar="ID", type=click.IntRange(0))
@click.option("--if-unstarted", is_flag=True, help="Leave the item alone if it has been delivered.")
def cancel(settings: Settings, name: str, item_id: int, if_unstarted: bool) -> None:
    """Delete the waiting, delayed or running item ID of the queue NAME. Its worker learns of that at its next
    renewal. Exits 3 if nothing is deleted. With --if-unstarted, exit code 0 means that the job never runs.

    \b
    Examples:
      kvctl queue cancel mail "$(kvctl queue put mail later --delay 1h)"
      kvctl queue cancel mail 7 --if-unstarted || echo too late
    """
    if not _call(settings, QueueCalls(key_of(name)).cancel(item_id, if_unstarted)):
        kind = "unstarted item" if if_unstarted else "item"
        raise Failure(f"the queue has no {kind} {item_id} that can be cancelled", exit_codes.NOT_FOUND)
    settings.show_on_request({"cancelled": True})
    settings.hint("cancelled")


@queue.command("dead", short_help="List dead letters.")
@click.argument("name")
def dead(settings: Settings, name: str) -> None:
    """List the dead letters of the queue NAME, each with its last error.

    \b
    Examples:
      kvctl queue dead mail
      kvctl queue dead mail -o jsonl
    """
    _show_items(settings, name, "dead")


def _show_items(settings: Settings, name: str, state: str) -> None:
    rows = (
        {"id": item.id, "deliveries": item.deliveries, "error": item.error}
        | _value_field(item.value, settings.form())
        for item in _items(settings, partial(QueueCalls(key_of(name)).item_page, state))
    )
    settings.show_rows("items", rows, ("id", "deliveries", "value", "error"))


def _items[Listed: (QueueItem, HeldItem)](
    settings: Settings, page: Callable[[str | None], ApiCall[tuple[list[Listed], str | None]]]
) -> Iterator[Listed]:
    cursor, seen = None, set[int]()  # A renewal can move a running item to a later page.
    with settings.client(is_long=True) as client:
        while True:
            items, cursor = client._driver.call(page(cursor), settings.timeout())
            yield from (item for item in items if item.id not in seen)
            seen.update(item.id for item in items)
            if cursor is None:
                return


@queue.command("retry", is_write=True, short_help="Put dead letters back.")
@click.argument("name")
@click.argument("item_id", metavar="[ID]", type=click.IntRange(0), required=False)
@click.option("--all", "is_all", is_flag=True, help="All dead letters of the queue.")
def retry(settings: Settings, name: str, item_id: int | None, is_all: bool) -> None:
    """Put the dead letter ID back into the queue NAME. Exits 3 if ID is not a dead letter.

    \b
    Examples:
      kvctl queue retry mail --all
      kvctl queue retry mail 7 || echo not dead
    """
    _clear_dead(settings, QueueCalls(key_of(name)).retry_dead(item_id), item_id, is_all, "retried")


@queue.command("discard", is_write=True, short_help="Delete dead letters.")
@click.argument("name")
@click.argument("item_id", metavar="[ID]", type=click.IntRange(0), required=False)
@click.option("--all", "is_all", is_flag=True, help="All dead letters of the queue.")
def discard(settings: Settings, name: str, item_id: int | None, is_all: bool) -> None:
    """Delete the dead letter ID of the queue NAME. Exits 3 if ID is not a dead letter.

    \b
    Examples:
      kvctl queue discard mail --all
      kvctl queue discard mail 7 || echo not dead
    """
    _clear_dead(settings, QueueCalls(key_of(name)).delete_dead(item_id), item_id, is_all, "deleted")


def _clear_dead(settings: Settings, call: ApiCall[int], item_id: int | None, is_all: bool, done: str) -> None:
    if is_all == (item_id is not None):
        raise click.UsageError("give either the ID of a dead letter or --all")
    count = _call(settings, call)
    if not count and not is_all:
        raise Failure(f"the queue has no dead letter {item_id}", exit_codes.NOT_FOUND)
    settings.show_on_request({done: count})
    settings.hint(f"{done} {count}")


@queue.command("schedule", is_write=True, short_help="Put an item at each slot of a schedule.")
@click.argument("name")
@click.argument("schedule_name", metavar="SCHEDULE")
@value_argument()
@click.option("--every", type=DURATION, help="An interval of whole seconds.")
@click.option("--cron", metavar="EXPRESSION", help="In place of --every: an expression as in a crontab.")
@click.option("--timezone", metavar="ZONE", help="That of --cron, like UTC or Europe/Berlin.")
@click.option("--once", is_flag=True, help="Put the item only if a slot is due now, and exit.")
def schedule(
    settings: Settings,
    name: str,
    schedule_name: str,
    value: str,
    is_text: bool,
    is_file: bool,
    every: float | None,
    cron: str | None,
    timezone: str | None,
    once: bool,
) -> None:
    """Put VALUE into the queue NAME at each slot of SCHEDULE, for as long as this command runs, and print the
    ids. Any number of commands and workers may declare the same schedule, and each slot is put once. In
    VALUE, {slot} becomes the slot's time.

    \b
    Examples:
      kvctl queue schedule mail digest 'digest {slot}' --every 1h --once
      kvctl queue schedule mail report sales --cron '0 3 * * MON' --timezone Europe/Berlin --once
    """
    calls = ScheduleCalls(key_of(name), schedule_name)
    fields = declaration(value_of(value, is_text=is_text, is_file=is_file), every, cron, timezone)

    def show(item_id: int) -> None:
        settings.show_value(item_id, {"id": item_id})

    if once:
        found, item_id = _call(settings, calls.declare(fields, if_exists=False))
        if item_id is not None or settings.form("raw") != "raw":
            settings.show_value(item_id, {"id": item_id})
        settings.hint(f"the next slot is put only if this is run again from {_time(found.next_slot)} on")
        return
    with settings.client(is_long=True) as client:
        scheduler = Scheduler(client._driver, calls, fields, show, settings.tell)
        steps.run(scheduler.begin(settings.timeout()))
        steps.run(scheduler.keep(lambda: False))


@queue.command("schedules", short_help="List the schedules of periodic jobs.")
@click.argument("prefix", default="")
def schedules(settings: Settings, prefix: str) -> None:
    """List the schedules of the queues whose names begin with PREFIX. A schedule puts jobs only while a
    running program declares it, which IS_DECLARED shows.

    \b
    Examples:
      kvctl queue schedules
      kvctl queue schedules mail -o jsonl
    """
    with settings.client() as client:
        rows = list(map(_schedule_fields, client.schedules(prefix)))
    columns = ("queue", "name", "every_s", "cron", "timezone", "last_slot", "next_slot", "is_declared")
    settings.show_rows("schedules", rows, columns)
    if idle_count := sum(not row["is_declared"] for row in rows):
        settings.hint(f"no running program declares {idle_count} of these schedules, so they put no jobs")


def _schedule_fields(found: Schedule) -> dict[str, Any]:
    return asdict(found) | {"last_slot": _time(found.last_slot), "next_slot": _time(found.next_slot)}


def _time(slot: datetime | None) -> str | None:
    return None if slot is None else slot.isoformat().replace("+00:00", "Z")


@queue.command("unschedule", is_write=True, short_help="Remove a schedule.")
@click.argument("name")
@click.argument("schedule_name", metavar="SCHEDULE")
def unschedule(settings: Settings, name: str, schedule_name: str) -> None:
    """Remove SCHEDULE of the queue NAME. Workers stop putting its jobs, until one of them starts and declares
    it again. Exits 3 if there is no such schedule.

    \b
    Examples:
      kvctl queue schedule mail digest all --every 1h --once && kvctl queue unschedule mail digest
      kvctl queue unschedule mail weekly || echo unknown
    """
    if not _call(settings, ScheduleCalls(key_of(name), schedule_name).remove()):
        raise Failure(f"the queue has no schedule {schedule_name}", exit_codes.NOT_FOUND)
    settings.show_on_request({"removed": True})
    settings.hint("removed")


@queue.command("rm", is_write=True, short_help="Delete all items of a queue.")
@click.argument("name")
def rm(settings: Settings, name: str) -> None:
    """Delete all items of the queue NAME, also those that are held or dead. Its schedules stay.

    \b
    Examples:
      kvctl queue rm mail
      kvctl queue rm mail --timeout 5m -o json
    """
    count = _call(settings, QueueCalls(key_of(name)).delete())
    settings.show_on_request({"deleted": count})
    settings.hint(f"deleted {count}")


def _value_field(value: bytes, form: str) -> dict[str, Any]:
    return {"value": output.printable(value)} if form == "table" else output.named_bytes("value", value)


def _call[T](settings: Settings, call: ApiCall[T]) -> T:
    with settings.client() as client:
        return client._driver.call(call, None)
