"""Reads the change stream of a running cluster. `kvstore/backup_format/reader.py` makes the decisions."""

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from typing import Self

from msgspec.structs import replace

from kvstore.backup.clocks import skew_ms_in, skew_text
from kvstore.backup.events import OnEvent, Trouble, ignore
from kvstore.backup.outages import Outage
from kvstore.backup_format.changes import Cut, Item, Position
from kvstore.backup_format.reader import PAGES_AT_ONCE, Outcomes, Reader, Request, Steps, Wait
from kvstore.base.interruptions import Latch
from kvstore.client import api_calls
from kvstore.client.blocking.driver import Driver
from kvstore.client.transport import codec
from kvstore.client.transport.exchange import Reply
from kvstore.client.transport.plan import ApiCall, Kind
from kvstore.errors import KvError

REPORT_S = 1.0
"""The longest time between two reports of the lag to the cluster. Each `confirm` also causes a report."""
SKEW_AGAIN_S = 3600.0


class ChangeStream:
    """The changes of a cluster after `position`. Within the `with` block, a thread keeps these changes pinned
    against compaction, so copy the full backup inside the block. Iterating yields the items until `stop`, and
    waits while the cluster is unavailable.

    Entering and iterating raise StreamLost if a new full copy is needed."""

    def __init__(self, driver: Driver, name: str, position: Position, report: OnEvent = ignore) -> None:
        self._driver = driver
        self._reader = Reader(name, position, _now_s)
        self._report = report
        self._threads = ThreadPoolExecutor(PAGES_AT_ONCE, "kvctl-changes")
        self._skew_ms = 0
        self._no_skew_warning_until = 0.0
        self._outage = Outage("the cluster", report)
        self._is_stopped = False
        self._stopped = Latch()
        self._is_closed = False
        self._report_due = threading.Event()

    def __enter__(self) -> Self:
        while not (self._reader.has_pinned or self._is_stopped):
            list(self._run(self._reader.report(), self._outage.on_error))
        threading.Thread(target=self._keep_reporting, name="kvctl-reports", daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        """Stops reading. The pins that keep unread changes from compaction are not released but left to
        expire, so that a restarted reader still finds those changes."""
        self.stop()
        self._threads.shutdown(wait=False)
        self._is_closed = True
        self._report_due.set()

    def __iter__(self) -> Iterator[Item]:
        for item in self._run(self._reader.steps(), self._outage.on_error):
            if isinstance(item, Cut):
                self._outage.on_answer()
            yield replace(item, skew_ms=self._skew_ms) if isinstance(item, Cut) else item

    def confirm(self, cut: Cut, *, is_restorable: bool = True) -> None:
        """Call once everything up to the cut is stored. The history before it is then no longer pinned."""
        self._reader.confirm(cut, is_restorable=is_restorable)
        self._report_due.set()

    def stop(self) -> None:
        """Ends the iteration, after the request under way. Safe in a signal handler and in any thread."""
        self._is_stopped = True
        self._stopped.set()

    def _keep_reporting(self) -> None:
        while not self._is_closed:
            self._report_due.wait(REPORT_S)
            self._report_due.clear()
            # Errors can be ignored here, because a lasting error also hits the thread that reads the stream.
            with suppress(KvError):
                list(self._run(self._reader.report(), lambda _: None))

    def _run(self, steps: Steps[None], on_trouble: Callable[[KvError], None]) -> Iterator[Item]:
        answer: Outcomes | None = None
        while not self._is_stopped:
            try:
                step, answer = steps.send(answer), None
            except StopIteration:
                return
            if isinstance(step, list):
                answer = (
                    [self._send(step[0])] if len(step) == 1 else list(self._threads.map(self._send, step))
                )
            elif isinstance(step, Wait):
                if step.error is not None:
                    on_trouble(step.error)
                self._stopped.wait(step.seconds)
            else:
                yield step

    def _send(self, request: Request) -> bytes | KvError:
        call = ApiCall(
            Kind.REPEATABLE if request.method == "PUT" else Kind.READ,
            request.method,
            request.target,
            partial(self._dated_body, _now_s()) if request.target == "/v1/changes" else _packed_body,
            body=request.body,
            headers=(api_calls.JSON_BODY, api_calls.ACCEPT_MSGPACK),
        )
        try:
            return self._driver.call(call, None)
        except KvError as error:
            return error

    def _dated_body(self, sent_s: float, reply: Reply) -> bytes:
        """Returns the reply's body, and warns if its `Date` header shows that this machine's clock is
        wrong."""
        body = _packed_body(reply)
        self._skew_ms = skew_ms_in(reply, sent_s, _now_s())
        if self._skew_ms and time.monotonic() >= self._no_skew_warning_until:
            self._no_skew_warning_until = time.monotonic() + SKEW_AGAIN_S
            problem = f"this machine's clock is {skew_text(self._skew_ms)}"
            self._report(Trouble(f"{problem}: synchronize the clocks"))
        return body


def _now_s() -> float:
    return datetime.now(UTC).timestamp()


def _packed_body(reply: Reply) -> bytes:
    """Returns the reply's body. Raises Garbled if it is not MessagePack, like the error page of a proxy, so
    that the driver tries another node."""
    if not reply.headers.get("content-type", "").startswith(codec.MSGPACK):
        raise codec.Garbled(f"{reply.status}: expected MessagePack")
    return bytes(reply.body)
