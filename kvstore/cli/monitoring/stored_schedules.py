"""The `doctor` check of the schedules of periodic jobs."""

from typing import TYPE_CHECKING, Final

from kvstore.cli.monitoring.stored_patterns import NAMED_MAX
from kvstore.errors import KvError
from kvstore.service.diagnosis.checks import OK, WARNING, Finding

if TYPE_CHECKING:
    from kvstore.client import Client
    from kvstore.client.schedules import Schedule

CHECK: Final = "schedules"
OVERDUE_S: Final = 60
_STEP: Final = "keep a program running that declares each, or run `kvctl queue unschedule QUEUE SCHEDULE`"


def check(client: Client) -> Finding:
    """Reports the schedules that put no jobs."""
    try:
        schedules = client.schedules()
    except KvError as error:
        step = "run doctor again when all shards answer, as a user who may use all queues"
        return Finding(CHECK, WARNING, f"schedules cannot be read ({error.code})", step)
    if idle := [each for each in schedules if not each.is_declared]:
        return Finding(CHECK, WARNING, f"no running program declares {_named(idle)}, so no job is put", _STEP)
    if overdue := [each for each in schedules if each.due_in_s < -OVERDUE_S]:
        step = "see the log of the program that declares it, and `kvctl quota ls`"
        return Finding(CHECK, WARNING, f"the job of {_named(overdue)} is overdue", step)
    return Finding(CHECK, OK, "a running program declares each schedule")


def _named(schedules: list[Schedule]) -> str:
    more = len(schedules) - NAMED_MAX
    names = ", ".join(f"{each.name} of queue {each.queue}" for each in schedules[:NAMED_MAX])
    return names + (f" and {more} more" if more > 0 else "")
