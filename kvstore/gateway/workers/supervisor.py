"""Starts the workers, replaces those that end, and serves the admin port for all of them.

Each worker listens on the shared port itself (SO_REUSEPORT), so no request passes through this process."""

import asyncio
import contextlib
import logging
import signal
from typing import Final

from kvstore.base.http.messages import Request
from kvstore.base.http.server import HttpServer
from kvstore.base.runtime.aio import wait_at_most
from kvstore.errors import Fatal
from kvstore.gateway.config.loading import Loaded, Source
from kvstore.gateway.config.reading import parse
from kvstore.gateway.monitoring.admin import Admin, Readiness
from kvstore.gateway.monitoring.metrics import WorkerMetrics
from kvstore.gateway.monitoring.openapi import document
from kvstore.gateway.server import DRAIN_S, listen_on
from kvstore.gateway.workers.messages import Report, Start
from kvstore.gateway.workers.process import WorkerProcess
from kvstore.gateway.workers.totals import Totals, samples_of

PAUSE_S_MIN: Final = 0.1
PAUSE_S_MAX: Final = 10.0
"""The longest pause before a worker is replaced. The pause doubles whenever a worker lived for less than
this."""

log = logging.getLogger(__name__)


class Supervisor:
    def __init__(self, source: Source, loaded: Loaded, count: int) -> None:
        self._source = source
        self._settings = loaded.settings
        self._content = loaded.content
        """The configuration that the workers use."""
        self._start = Start(loaded.content)
        self._workers = [WorkerProcess(self._on_report) for _ in range(count)]
        self._is_started = False
        self._is_leaving = False
        self._failure = ""
        """Why the gateway cannot start."""
        self._wake = asyncio.Event()
        """An event that is set when all workers have started, when one fails to start, or on a stop
        signal."""
        self._dismissed = asyncio.Event()
        self._totals = Totals()
        self._metrics = WorkerMetrics()
        self._admin = Admin(self._readiness, self._scrape, self._document)
        self._http = HttpServer(self._on_request)
        self._tasks = asyncio.TaskGroup()

    async def run(self) -> int:
        """Serve until SIGTERM or SIGINT. Raises: Fatal, if a worker or the admin port cannot start."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._on_stop_signal)
        loop.add_signal_handler(signal.SIGHUP, self._on_hangup)
        # Open the admin port first, so that a gateway that cannot have it takes no traffic.
        await listen_on(self._http, "admin", self._settings.admin, is_shared=False)
        async with self._tasks:
            for index in range(len(self._workers)):
                self._tasks.create_task(self._keep_running(index))
            await self._woken()
            if not (self._is_leaving or self._failure):
                await self._serve()
            self._dismissed.set()
            for worker in self._workers:
                worker.dismiss()
        await self._http.stop(0.0)
        if self._failure:
            raise Fatal(self._failure)
        return 0

    async def _serve(self) -> None:
        listen, admin = self._settings.listen, self._settings.admin
        log.info("serves on %s with %d workers, admin on %s", listen, len(self._workers), admin)
        await self._woken()
        log.info("stopping")
        with contextlib.suppress(TimeoutError):  # a second signal ends the wait
            async with asyncio.timeout(DRAIN_S):
                await self._woken()

    async def _woken(self) -> None:
        await self._wake.wait()
        self._wake.clear()

    def _on_stop_signal(self) -> None:
        # Do not forward the signal. A terminal or systemd sends it to the workers too, and a second signal
        # would make them skip their drain period.
        self._is_leaving = True
        self._wake.set()

    def _on_hangup(self) -> None:
        for worker in self._workers:
            if worker.report is not None:  # a starting worker is about to read the file anyway
                worker.send_signal(signal.SIGHUP)

    # --- the workers ------------------------------------------------------------------------------

    async def _keep_running(self, index: int) -> None:
        now, pause_s = asyncio.get_running_loop().time, PAUSE_S_MIN
        while not self._dismissed.is_set():
            began_s = now()
            ending = f"worker {index + 1} {await self._run_once(self._workers[index])}"
            if self._is_leaving or self._dismissed.is_set():
                return
            if not self._is_started:
                self._failure = ending
                self._wake.set()
                return
            pause_s = min(2 * pause_s, PAUSE_S_MAX) if now() - began_s < PAUSE_S_MAX else PAUSE_S_MIN
            log.error("%s, and is replaced in %g s", ending, pause_s)
            await wait_at_most(self._dismissed, pause_s)
            self._workers[index] = WorkerProcess(self._on_report)
            self._metrics.replaced.value += 1

    async def _run_once(self, worker: WorkerProcess) -> str:
        """Returns how the worker ended."""
        try:
            code = await worker.run(self._source.file, self._start, self._totals.keep)
        except OSError as error:
            return f"could not be started: {error}"
        return f"was ended by signal {-code}" if code < 0 else f"exited with {code}"

    def _on_report(self, report: Report) -> None:
        self._content = report.content
        if not report.needs_restart:  # a new worker must listen where the others do
            self._start = Start(report.content)
        if not self._is_started and all(worker.report is not None for worker in self._workers):
            self._is_started = True
            self._wake.set()

    # --- the admin port ---------------------------------------------------------------------------

    def _on_request(self, request: Request) -> None:
        if not self._is_started or self._dismissed.is_set() or request.target.startswith("/livez"):
            self._admin.handle(request)
        else:
            self._tasks.create_task(self._answer_afresh(request))

    async def _answer_afresh(self, request: Request) -> None:
        await asyncio.gather(*(worker.refresh() for worker in self._workers))
        self._admin.handle(request)

    def _readiness(self) -> Readiness:
        checks: dict[str, str] = {}
        warnings: list[str] = []
        for number, worker in enumerate(self._workers, 1):
            if worker.report is None:
                warnings.append(f"worker {number} is not running")
                continue
            for name, problem in worker.report.readiness.checks.items():
                checks[name] = checks.get(name) or problem
            warnings += worker.report.readiness.warnings
            if worker.is_late:
                checks["workers"] = f"worker {number} does not answer"
        checks.setdefault("workers", "" if checks else "none is running")
        if not self._is_started:
            checks["workers"] = "they are starting"
        checks["running"] = "it is stopping" if self._is_leaving else ""
        return Readiness(checks, list(dict.fromkeys(warnings)))

    def _scrape(self) -> bytes:
        reports = [worker.report for worker in self._workers if worker.report is not None]
        self._metrics.running.value = len(reports)
        samples = [sample for report in reports for sample in report.samples]
        return self._totals.exposition([*samples, *samples_of(self._metrics.collect())])

    def _document(self) -> bytes:
        return document(parse(self._content, self._settings.file, self._source.environment))
