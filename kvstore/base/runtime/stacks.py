"""Samples the stacks of this process's threads. It reads code locations only, and never a variable."""

import sys
import threading
import time
from collections import Counter
from types import FrameType
from typing import Final

SAMPLE_COUNT: Final = 100
PAUSE_S: Final = 0.01
DEPTH_MAX: Final = 100


def sample_stacks() -> dict[str, int]:
    """Watch the other threads for about a second, and count each stack that is seen. A stack is the thread's
    name and its frames from the outside in, joined by semicolons, as flame graph tools read it."""
    counts = Counter[str]()
    for _ in range(SAMPLE_COUNT):
        names = {thread.ident: thread.name for thread in threading.enumerate()}
        for ident, frame in sys._current_frames().items():
            if ident != threading.get_ident():
                counts[";".join([names.get(ident, "unnamed"), *_places(frame)])] += 1
        time.sleep(PAUSE_S)
    return dict(counts.most_common())


def _places(frame: FrameType | None) -> list[str]:
    places: list[str] = []
    while frame is not None and len(places) < DEPTH_MAX:
        places.append(f"{frame.f_code.co_qualname} ({frame.f_globals.get('__name__')}:{frame.f_lineno})")
        frame = frame.f_back
    return places[::-1]
