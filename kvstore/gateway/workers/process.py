"""One worker process, as the supervisor sees it."""

import asyncio
import contextlib
import logging
import signal
import socket
from collections.abc import Callable
from typing import Final

from kvstore.base.children import command_for
from kvstore.base.runtime.aio import wait_at_most
from kvstore.gateway.workers.messages import Report, Start, receive, send
from kvstore.gateway.workers.totals import Samples

ANSWER_S: Final = 2.0
"""The deadline for a worker's status report. A later report makes the gateway unready, because the stuck
worker still gets its share of connections."""
SILENT_S: Final = 60.0
"""A worker that sends no report for this long is killed."""
REPORT_S: Final = 2.0
"""The longest pause between reports. A worker that dies loses what it has counted since its last one."""


class WorkerProcess:
    def __init__(self, on_report: Callable[[Report], None]) -> None:
        self._on_report = on_report
        self.report: Report | None = None
        """The latest report. None until the worker listens, and after it has ended."""
        self.is_late = False
        self._process: asyncio.subprocess.Process | None = None
        self._wanted = asyncio.Event()
        self._next_report = asyncio.Event()
        """An event that is set when the next report to be requested has arrived."""
        self._is_dismissed = False

    async def run(self, file: str | None, start: Start, on_end: Callable[[Samples], None]) -> int:
        """Run the process, and return its exit code. `on_end` gets its last metrics. Raises: OSError."""
        ours, theirs = socket.socketpair()
        reader, writer = await asyncio.open_connection(sock=ours)
        with contextlib.closing(writer):
            with theirs:
                arguments = [str(theirs.fileno()), str(logging.getLogger().level), *filter(None, [file])]
                command = [*command_for("kvstore.gateway.workers.worker"), *arguments]
                process = await asyncio.create_subprocess_exec(*command, pass_fds=[theirs.fileno()])
            self._process = process
            send(writer, start)
            ended = asyncio.create_task(process.wait())  # noqa: TID251 - awaited below
            ended.add_done_callback(lambda _: self._wanted.set())
            try:
                await self._collect_reports(reader, writer)
            except TimeoutError:
                self.send_signal(signal.SIGKILL)
            except EOFError, ConnectionError:
                pass  # the process is ending
        if self.report is not None:
            on_end(self.report.samples)
        self.report = None
        self._next_report.set()
        await asyncio.wait([ended], timeout=SILENT_S)
        self.send_signal(signal.SIGKILL)
        return await ended

    async def _collect_reports(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while not (self._is_dismissed or writer.is_closing()):
            arrived, self._next_report = self._next_report, asyncio.Event()
            self._wanted.clear()
            try:
                writer.write(b"?")
                async with asyncio.timeout(SILENT_S):
                    self.report, self.is_late = await receive(reader, Report), False
                self._on_report(self.report)
            finally:
                arrived.set()
            await wait_at_most(self._wanted, REPORT_S)

    async def refresh(self) -> None:
        """Wait for a report that is newer than this call, or for `ANSWER_S`."""
        if self.report is None:
            return
        self._wanted.set()
        try:
            async with asyncio.timeout(ANSWER_S):
                await self._next_report.wait()
        except TimeoutError:
            self.is_late = True

    def send_signal(self, number: int) -> None:
        if self._process is not None and self._process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                self._process.send_signal(number)

    def dismiss(self) -> None:
        """Make the worker finish its running requests and exit."""
        self._is_dismissed = True
        self._wanted.set()
