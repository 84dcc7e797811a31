"""The requests of periodic jobs. This module does no I/O. The nodes parse schedules and keep the time."""

from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING, Any, NamedTuple

from kvstore.client import arguments
from kvstore.client.queues import IN_MSGPACK, all_pages, page_of
from kvstore.client.transport import codec
from kvstore.client.transport.codec import Garbled
from kvstore.client.transport.exchange import Event, Reply
from kvstore.client.transport.plan import ApiCall, ClientCore, Kind, Plan
from kvstore.errors import InvalidArgument
from kvstore.reserved import queue_tag

if TYPE_CHECKING:
    from kvstore.client.arguments import Duration


@dataclass(frozen=True, slots=True)
class Schedule:
    """A schedule of periodic jobs, as a worker has last declared it."""

    queue: str
    """The name of the queue that gets its jobs."""
    name: str
    every_s: int | None
    """The interval in seconds, or None if it has a cron expression."""
    cron: str | None
    timezone: str | None
    last_slot: datetime | None
    """The slot of its latest job, in UTC."""
    next_slot: datetime
    """The first slot that has no job yet, in UTC."""
    due_in_s: float
    """The seconds until `next_slot`, by the cluster's clock. Far below 0, no worker can put its jobs."""
    is_declared: bool = True
    """Whether a program has declared it in the last 20 s. If not, none is running, and no job is put."""


class Declared(NamedTuple):
    schedule: Schedule
    item_id: int | None
    """That of the job which the request has put."""


class ScheduleCalls:
    """Builds the requests for one schedule."""

    def __init__(self, queue: bytes, name: str) -> None:
        if not arguments.encodable_text(name, "the name of a schedule"):
            raise InvalidArgument("the name of a schedule must not be empty")
        self.path = f"/v1/schedules/{codec.path_segment(queue)}/{codec.path_segment(name.encode())}"
        self._queue, self._name, self._key = queue, name, queue_tag(queue)

    def __str__(self) -> str:
        return f"the schedule {self._name!r} of queue {self._queue.decode(errors='replace')!r}"

    def declare(self, fields: dict[str, Any], *, if_exists: bool) -> ApiCall[Declared]:
        """`fields` come from `declaration`."""

        def decode(reply: Reply) -> Declared:
            found = codec.document(reply)
            return Declared(_schedule(found), None if found.get("id") is None else codec.integer(found, "id"))

        body = codec.pack(fields | {"if_exists": if_exists})
        return ApiCall(Kind.REPEATABLE, "PUT", self.path, decode, body, IN_MSGPACK, self._key)

    def remove(self) -> ApiCall[bool]:
        def decode(reply: Reply) -> bool:
            return codec.document(reply).get("removed") is True

        return ApiCall(Kind.WRITE, "DELETE", self.path, decode, key=self._key)


def declaration(
    value: str | bytes, every: Duration | None, cron: str | None, timezone: str | None
) -> dict[str, Any]:
    return {
        "value": codec.value_bytes(value),
        "every": None if every is None else codec.milliseconds(arguments.seconds(every, "every")),
        "cron": None if cron is None else arguments.encodable_text(cron, "cron"),
        "timezone": None if timezone is None else arguments.encodable_text(timezone, "timezone"),
    }


def all_schedules(
    core: ClientCore, namespace: bytes, prefix: bytes, page_timeout_s: float, start: Event
) -> Plan[list[Schedule]]:
    """List the schedules of the queues below `namespace + prefix`, by the names within the namespace."""
    page = page_of("schedules", lambda each: _schedule(each, namespace.decode()))
    found = yield from all_pages(core, "/v1/schedules", namespace + prefix, page, page_timeout_s, start)
    return sorted(found, key=lambda each: (each.queue, each.name))


def _schedule(fields: dict[str, Any], namespace: str = "") -> Schedule:
    try:
        return Schedule(
            str(fields["queue"]).removeprefix(namespace),
            fields["name"],
            fields["every_ms"] and codec.integer(fields, "every_ms") // 1000,
            fields["cron"],
            fields["timezone"],
            fields["last_slot"] and datetime.fromisoformat(fields["last_slot"]),
            datetime.fromisoformat(fields["next_slot"]),
            codec.integer(fields, "due_in_ms") / 1000,
            fields.get("is_declared") is not False,  # Release 0.10 does not say.
        )
    except KeyError, TypeError, ValueError:
        raise Garbled("expected a schedule") from None
