"""The routes of schedules, which put periodic jobs into work queues."""

from typing import TypedDict

import msgspec

from kvstore import units
from kvstore.base.encoding import api
from kvstore.base.encoding.bodies import Duration, Text, bytes_of
from kvstore.errors import InvalidArgument
from kvstore.ports.http.exchange import Exchange
from kvstore.ports.http.queues import queue_of, reply_to_write
from kvstore.ports.http.routes import IDENTITY, Parameter, Routes
from kvstore.service.coordination.schedules import Schedule
from kvstore.service.coordination.slots import EVERY_S_MAX, EVERY_S_MIN, Timing, plain_cron, time_text

routes = Routes()


class Declaration(msgspec.Struct, forbid_unknown_fields=True):
    """It needs `every`, or `cron` and `timezone`. In the job's value, `{slot}` and `{first_slot}` become
    times. With `if_exists`, a schedule that was removed is not created again."""

    value: Text = None
    value_b64: Text = None
    every: Duration = None
    cron: str | None = None
    timezone: str | None = None
    if_exists: bool = False


class ScheduleState(TypedDict):
    queue: str
    name: str
    every_ms: int | None
    cron: str | None
    timezone: str | None
    last_slot: str | None
    next_slot: str
    due_in_ms: int
    is_declared: bool


class Declared(ScheduleState):
    id: int | None


class SchedulePage(TypedDict):
    schedules: list[ScheduleState]
    next: str | None


class ScheduleRemoved(TypedDict):
    removed: bool


@routes.add(
    "PUT",
    "/v1/schedules/{name}/{schedule}",
    grant="queue",
    body=Declaration,
    body_limit="batch_bytes_max",
    answers={200: ("The schedule, and the id of the job that this request has put.", Declared)},
    errors=(404, 409, 412, 413, 415, 421, 429, 501, 503, 504, 507),
)
async def schedule_put(exchange: Exchange, name: str, schedule: str) -> None:
    """Declare a schedule of a queue, and put its job if a slot is due. Repeat it after `due_in_ms`, or
    after 10 s if that is sooner."""
    queue = queue_of(exchange, name)
    body = exchange.body(Declaration, 'an object with "value", and "every" or "cron"')
    found, item_id = await exchange.service.schedules.declare(
        queue,
        api.percent_decoded(schedule, "the schedule's name"),
        Timing(_every_s(body.every), body.cron and plain_cron(body.cron), body.timezone),
        bytes_of(body.value, body.value_b64, "value", "$"),
        if_exists=body.if_exists,
    )
    exchange.reply(Declared(**_shown(found), id=item_id))


@routes.add(
    "DELETE",
    "/v1/schedules/{name}/{schedule}",
    grant="queue",
    headers=IDENTITY,
    answers={200: ("Whether there was such a schedule.", ScheduleRemoved)},
    errors=(409, 413, 421, 422, 429, 501, 503, 504),
    audit="queue unschedule",
)
async def schedule_delete(exchange: Exchange, name: str, schedule: str) -> None:
    """Remove a schedule of a queue. The jobs that it has put stay."""
    queue, decoded = queue_of(exchange, name), api.percent_decoded(schedule, "the schedule's name")
    exchange.act.note(schedule=decoded)
    is_removed = await exchange.service.schedules.remove(queue, decoded)
    exchange.act.totals["deleted"] = int(is_removed)
    reply_to_write(exchange, queue, ScheduleRemoved(removed=is_removed))


@routes.add(
    "GET",
    "/v1/schedules",
    grant="queue",
    parameters=(
        Parameter("prefix", "string", "The schedules of the queues whose names begin with this."),
        Parameter("cursor", "string", "Continue at the `next` of an earlier answer."),
    ),
    answers={200: ("A page.", SchedulePage)},
    errors=(413, 421, 501, 503, 504),
)
async def schedule_list(exchange: Exchange) -> None:
    """List schedules, with their last and next slots, and whether a program declares them."""
    prefix, cursor = (exchange.query.get(name) or b"" for name in ("prefix", "cursor"))
    found, following = await exchange.service.schedules.page(exchange, prefix, cursor)
    exchange.reply(SchedulePage(schedules=list(map(_shown, found)), next=following))


def _every_s(every: Duration) -> int | None:
    if every is None:
        return None
    every_ms = units.duration_ms(str(every), "$.every", EVERY_S_MIN * 1000, EVERY_S_MAX * 1000)
    if every_ms % 1000:
        raise InvalidArgument(f"$.every must be whole seconds, got {every_ms} ms")
    return every_ms // 1000


def _shown(schedule: Schedule) -> ScheduleState:
    record, timing = schedule.record, schedule.record.timing
    return ScheduleState(
        queue=schedule.queue.decode(errors="replace"),
        name=schedule.name.decode(errors="replace"),
        every_ms=timing.every_s and timing.every_s * 1000,
        cron=timing.cron,
        timezone=timing.timezone,
        last_slot=None if record.last_slot_s is None else time_text(record.last_slot_s),
        next_slot=time_text(schedule.next_slot_s),
        due_in_ms=schedule.due_in_ms,
        is_declared=schedule.is_declared,
    )
