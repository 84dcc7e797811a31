"""What a backup, a restore, an archiver or a mirror reports while it runs."""

from collections.abc import Callable
from typing import NamedTuple


class Copied(NamedTuple):
    """The keys and bytes that were copied since the previous event of this kind."""

    keys: int
    bytes: int


class Note(NamedTuple):
    """A routine step, which a quiet run does not show."""

    text: str


class Notice(NamedTuple):
    """Something that the operator should always see."""

    text: str


class Trouble(NamedTuple):
    """Something is wrong, but the work goes on."""

    text: str


type Event = Copied | Note | Notice | Trouble
type OnEvent = Callable[[Event], None]
"""The callback that receives the events. It may be called from any thread."""


def ignore(event: Event) -> None:
    """The `OnEvent` of a caller that shows nothing."""
