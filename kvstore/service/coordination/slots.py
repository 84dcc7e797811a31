"""The slots of a schedule, and which of them are due. Times are whole Unix seconds, and come as arguments.

A *slot* is a moment at which a schedule wants a job. A schedule's record says up to when its slots are
settled. That time only grows, so no slot is due twice.
"""

import re
from bisect import bisect_right
from datetime import UTC, datetime
from functools import cache
from importlib.resources import files
from typing import Annotated, Final, NamedTuple
from zoneinfo import ZoneInfo

import msgspec
import tzdata  # type: ignore[import-untyped]
from cronsim import CronSim, CronSimError

from kvstore.errors import InvalidArgument

EVERY_S_MIN: Final = 1
EVERY_S_MAX: Final = 365 * 86_400
CRON_CHARS_MAX: Final = 200
LOOK_BACK_S: Final = 60
"""When a schedule's timing changes, the new timing also gets its slots of this many past seconds.

During a deploy, old and new workers may declare two timings in turns, and both must get all their slots. The
time is short, so that a new nightly job does not run for the night before."""
_ODD_ZONES: Final = frozenset({"Australia/LHI", "Australia/Lord_Howe", "NZ-CHAT", "Pacific/Chatham"})
"""Time zones whose daylight saving does not shift by a whole hour at a full hour. For an expression that
follows the real time, the library cronsim loses slots there, or never returns."""
_ALIASES: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
_UP_TO_SUNDAY: Final = re.compile(r"(?i)\b(MON|TUE|WED|THU|FRI|SAT|[1-6])-(?:SUN|0)\b(?=\S*\s*$)")
_FIELD_SIZES: Final = {"minute": 60, "hour": 24, "day of the month": 31, "month": 12, "day of the week": 7}

type _Time = Annotated[int, msgspec.Meta(ge=0, lt=2**37)]


class Timing(msgspec.Struct, frozen=True, omit_defaults=True):
    """An interval, whose slots are its multiples since 1970, or a cron expression in a time zone. Invalid
    fields raise InvalidArgument."""

    every_s: Annotated[int, msgspec.Meta(ge=EVERY_S_MIN, le=EVERY_S_MAX)] | None = None
    cron: str | None = None
    timezone: str | None = None

    def __post_init__(self) -> None:
        if (self.every_s is None) == (self.cron is None):
            raise InvalidArgument("a schedule needs either `every` or `cron`")
        if self.cron is None:
            if self.timezone is not None:
                raise InvalidArgument("an interval has no time zone: use `cron` for a time of the day")
        elif self.timezone not in _zone_names():
            detail = "`cron` needs a `timezone` of the IANA database, like UTC or Europe/Berlin"
            raise InvalidArgument(
                detail if self.timezone is None else f"{detail}, got {self.timezone[:64]!a}"
            )
        elif len(self.cron) > CRON_CHARS_MAX or len(self.cron.split()) != 5:
            raise InvalidArgument(
                f"`cron` must have five fields in at most {CRON_CHARS_MAX} characters: minute, hour, day of "
                "the month, month and day of the week. For seconds, use `every`"
            )
        elif self.timezone in _ODD_ZONES and any(each.startswith("*") for each in self.cron.split()[:2]):
            raise InvalidArgument(f"in {self.timezone}, the minute and hour of `cron` must not begin with *")

    def check_steps(self) -> None:
        """Refuse a step like `*/90` minutes. Creation allows it, because a stored schedule may have one."""
        for (name, size), field in zip(_FIELD_SIZES.items(), (self.cron or "").split(), strict=False):
            if any(int(step) > size for step in re.findall(r"/([0-9]+)", field)):
                raise InvalidArgument(
                    f"the {name} of `cron` is {field!a}, but its steps start anew after {size}, so the job "
                    "would run more often than that. For an interval, use `every`"
                )

    def after(self, time_s: int) -> int:
        """Return the first slot after this time. Raises: InvalidArgument for a wrong cron expression."""
        if self.every_s is not None:
            return time_s + self.every_s - time_s % self.every_s
        assert self.cron is not None, "checked at its creation"
        try:
            # Within an hour that daylight saving repeats, the first matches may be in the past.
            for match in CronSim(self.cron, datetime.fromtimestamp(time_s, _zone(self.timezone))):
                if (slot_s := int(match.timestamp())) > time_s:
                    return slot_s
        except CronSimError as error:
            raise InvalidArgument(f"the cron expression {self.cron!a} is wrong: {error}") from None
        raise InvalidArgument(f"the cron expression {self.cron!a} matches no day")

    def ends(self, after_s: int, until_s: int) -> list[int]:
        """Return the first and the last slot that are after `after_s` and not after `until_s`, or [] if there
        is none."""
        if (first_s := self.after(after_s)) > until_s:
            return []
        if self.after(first_s) > until_s:
            return [first_s, first_s]
        # An outage may have missed millions of slots. So find the last one by bisection: it follows the
        # latest time whose next slot is still within the range.
        times = range(first_s, until_s)
        return [first_s, self.after(times[bisect_right(times, until_s, key=self.after) - 1])]


def plain_cron(text: str) -> str:
    """Spell out what other crons accept: an alias like `@daily`, or a range of days like `SAT-SUN`."""
    if len(text) > CRON_CHARS_MAX:
        return text
    return _ALIASES.get(text.strip().lower()) or _UP_TO_SUNDAY.sub(r"\1-7", text)


class Slots(NamedTuple):
    """The slots that become one job."""

    first_s: int
    last_s: int

    def filled(self, value: bytes) -> bytes:
        for name, slot_s in ((b"{slot}", self.last_s), (b"{first_slot}", self.first_s)):
            value = value.replace(name, time_text(slot_s).encode())
        return value


class Record(msgspec.Struct, frozen=True, omit_defaults=True):
    """What is stored of a schedule, as JSON."""

    timing: Timing
    settled_s: _Time
    """No slot up to this time is put any more."""
    last_slot_s: _Time | None = None
    """That of the latest job."""

    @property
    def next_slot_s(self) -> int:
        return self.timing.after(self.settled_s)

    def declared(self, timing: Timing, now_s: int) -> tuple[Record, Slots | None]:
        """Return the record after a worker has declared `timing`, and the slots of the job to put with it."""
        due, settled_s = self.timing.ends(self.settled_s, now_s), self.settled_s
        if timing != self.timing:
            settled_s = max(settled_s, now_s - LOOK_BACK_S)
            due += timing.ends(settled_s, now_s)
        if not due:
            return Record(timing, settled_s, self.last_slot_s), None
        return Record(timing, max(settled_s, *due), max(due)), Slots(min(due), max(due))


def record_in(value: bytes) -> Record | None:
    """Return None for a value that is no record, as a user may have stored before the key was reserved."""
    try:
        record = msgspec.json.decode(value, type=Record)
        record.next_slot_s  # noqa: B018 - parses the cron expression
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError, InvalidArgument:
        return None
    return record


def time_text(time_s: int) -> str:
    return datetime.fromtimestamp(time_s, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


@cache
def _zone(name: str) -> ZoneInfo:
    """The rules come from the package, because those of the nodes' systems may differ."""
    with files(tzdata).joinpath(f"zoneinfo/{name}").open("rb") as rules:
        return ZoneInfo.from_file(rules, name)


@cache
def _zone_names() -> frozenset[str]:
    """`ZoneInfo` alone also takes names like `localtime`, whose meaning differs between nodes."""
    return frozenset(files(tzdata).joinpath("zones").read_text().split())
