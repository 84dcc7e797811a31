"""What nodes ask each other about schedules (`node/schedule_survey.py`)."""

from typing import Annotated

import msgspec
from msgspec import Meta

type Count = Annotated[int, Meta(ge=0)]


class ScheduleRequest(msgspec.Struct, frozen=True, array_like=True, tag=210):
    id: Count
    digests: tuple[bytes, ...] = ()
    """Of the keys of schedules."""


class ScheduleReply(msgspec.Struct, frozen=True, array_like=True, tag=211):
    id: Count
    wall_ms: Count
    declared: tuple[bytes, ...] = ()
    """Those of the request's digests whose schedules were recently declared at the sender."""
