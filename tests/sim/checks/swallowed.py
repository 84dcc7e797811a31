"""A node logs an unexpected exception of a coroutine, a job or a request, and goes on. Tests must not."""

import logging
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


@contextmanager
def noting_swallowed(errors: list[str]) -> Iterator[None]:
    class Noting(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            if record.exc_info and (error := record.exc_info[1]):
                frames = traceback.extract_tb(error.__traceback__)[-3:]
                places = ", ".join(f"{Path(each.filename).name}:{each.lineno}" for each in frames)
                if (text := f"swallowed: {error!r} at {places}") not in errors:
                    errors.append(text)
            if not logging.root.handlers and log.propagate:
                logging.lastResort.handle(record)

    log, handler = logging.getLogger("kvstore"), Noting(logging.WARNING)
    log.addHandler(handler)
    try:
        yield
    finally:
        log.removeHandler(handler)
