"""The gateway process: listens, handles signals, and reloads the configuration.

Exit codes: 0 after a clean stop, 1 after a failure, 2 when the command line or configuration is wrong.
"""

import asyncio
import gc
import logging
import random
import signal
import sys
import time
from collections.abc import Coroutine, Sequence
from typing import Any

from kvstore.base.config import ConfigError, split_address
from kvstore.base.http.server import HttpLimits, HttpServer
from kvstore.base.runtime.aio import run_on_best_loop, wait_at_most
from kvstore.base.runtime.allocator import keep_large_blocks
from kvstore.base.runtime.log_lines import lost_line_count
from kvstore.base.runtime.open_files import raise_limit
from kvstore.base.tcp.binding import bindable
from kvstore.base.tcp.listener import TlsPort
from kvstore.errors import Fatal
from kvstore.gateway.assembly import Parts, assemble
from kvstore.gateway.backends.breaker import Breaker
from kvstore.gateway.backends.files import FileBudget
from kvstore.gateway.backends.names import Names
from kvstore.gateway.backends.resources import Resources
from kvstore.gateway.backends.target import Target
from kvstore.gateway.certificates import GatewayCertificates
from kvstore.gateway.chain import Chain
from kvstore.gateway.config.loading import Contents, Loaded, Source, as_config_error, contents, load
from kvstore.gateway.gateway import Gateway
from kvstore.gateway.jwks import JwtKeys, KeyRing
from kvstore.gateway.monitoring.access_log import AccessLog
from kvstore.gateway.monitoring.admin import Admin, Readiness
from kvstore.gateway.monitoring.journal import Journal, RequestRecord
from kvstore.gateway.monitoring.metrics import GatewayMetrics
from kvstore.gateway.monitoring.openapi import document
from kvstore.gateway.registry import Registry
from kvstore.gateway.settings import origin_of
from kvstore.gateway.steps.body import BodyHolder
from kvstore.gateway.steps.idempotency import Idempotency
from kvstore.gateway.steps.rate_limit import SharedLimits
from kvstore.gateway.steps.tokens import TokenAuthentication
from kvstore.gateway.store import Store

log = logging.getLogger(__name__)

STDOUT = 1
CONNECTIONS_MAX = 16_000
FILES_WANTED = 2 * CONNECTIONS_MAX + 1000
"""Enough for each caller to have a WebSocket."""
POLL_S = 1.0
"""Interval at which the configuration files are checked for changes."""
SETTLE_S = 0.2
"""A changed file must stay unchanged for this long before it is reloaded without a SIGHUP."""
DRAIN_S = 5.0
"""Time for load balancers to notice that a stopping gateway is not ready."""
STOP_S = 30.0
"""Time for running requests to finish, after `DRAIN_S`."""
READ_AT_START = (
    "listen",
    "tls",
    "admin",
    "store",
    "store_tls",
    "store_token",
    "policies_file",
    "without_policies",
)
GC_THRESHOLDS = (50_000, 20, 50)


class Server:
    """One gateway process. With `is_worker` it does not open the admin port, which its supervisor serves."""

    def __init__(self, source: Source, loaded: Loaded, *, is_worker: bool = False) -> None:
        self._is_worker = is_worker
        self._drain_s = DRAIN_S
        self._source = source
        self._loaded = loaded
        self._started_with = loaded.settings
        self._loop = loop = asyncio.get_running_loop()
        self._stopping = asyncio.Event()
        self._hangup = asyncio.Event()
        self._is_leaving = False
        self._config_problem = ""
        name = f"{random.getrandbits(32):08x}"
        self._wall_s = wall_s = time.time  # noqa: TID251 - for expiry dates and log lines
        self._certificates = GatewayCertificates(loaded.certificate, loaded.store_dates)
        endpoints = loaded.settings.store_endpoints
        in_outage = loaded.policies_file, loaded.settings.without_policies
        self._store = (
            Store(endpoints, loaded.settings.store_token, loaded.store_tls, *in_outage) if endpoints else None
        )
        files = raise_limit(FILES_WANTED)
        budget = FileBudget(files)
        if self._store is not None:
            self._store.draw_on(budget)
        self._parts = Parts(
            registry=Registry(loop, budget),
            bodies=BodyHolder(),
            via=f"kvgateway-{name}",
            now=time.monotonic,  # uvloop's clock has a resolution of only one millisecond
            call_later=loop.call_later,
            getrandbits=random.getrandbits,
            tokens=None if self._store is None else TokenAuthentication(self._store, wall_s),
            limits=None if self._store is None else SharedLimits(self._store, loop.call_later),
            idempotency=None if self._store is None else Idempotency(self._store, wall_s, random.getrandbits),
            scheme="http" if loaded.certificate is None else "https",
        )
        self._keys = _token_keys(loop, self._parts.registry.resources.names)
        self._metrics = GatewayMetrics()
        self._access_log = AccessLog(STDOUT, is_shared=is_worker)
        self._journal = Journal(self._publish, wall_s, loop.call_later)
        self._gateway = Gateway(self._assemble(loaded), time.monotonic, self._journal.note, name)
        connections = min(CONNECTIONS_MAX, budget.callers_max)
        if connections < CONNECTIONS_MAX:
            log.warning("at most %d connections: the process may open %d files", connections, files)
        # Behind a load balancer all callers share one address, so there is no lower limit per address.
        limits = HttpLimits(connections_max=connections, connections_per_address_max=connections)
        self._http = HttpServer(
            self._gateway.handle,
            limits,
            refusal=self._gateway.refusal,
            takes_uploads=True,
            stages=self._parts.registry.stages,
        )
        budget.count_callers = lambda: self._http.connection_count
        budget.try_drop_idle_caller = self._http.try_drop_idle
        self._http.files_left = budget.left_for_callers
        admin = Admin(
            self.readiness, lambda: self.metrics().exposition(), lambda: document(self._loaded.settings)
        )
        self._admin = HttpServer(admin.handle)

    async def run(self) -> int:
        """Serve until SIGTERM or SIGINT. Raises: Fatal, if an address cannot be listened on."""
        await self.listen()
        return await self.serve()

    async def listen(self) -> None:
        for number in (signal.SIGTERM, signal.SIGINT):
            self._loop.add_signal_handler(number, self._stopping.set)
        self._loop.add_signal_handler(signal.SIGHUP, self._hangup.set)
        settings = self._loaded.settings
        self._keys.fetch()
        self._parts.registry.check_health()
        tls = None if self._certificates.own is None else TlsPort(self._certificates.own.accepting)
        await listen_on(self._http, "listen", settings.listen, is_shared=True, tls=tls)
        if not self._is_worker:
            # The admin port opens last, because traffic may arrive as soon as /readyz answers.
            await listen_on(self._admin, "admin", settings.admin, is_shared=False)
        gc.collect()
        gc.freeze()
        gc.set_threshold(*GC_THRESHOLDS)
        self._log_warnings()
        if not self._is_worker:
            log.info("serves on %s, admin on %s", settings.listen, settings.admin)

    async def serve(self) -> int:
        async with asyncio.TaskGroup() as group:
            watching = [group.create_task(self._watch_config())]
            if self._store is not None:
                watching.append(group.create_task(self._store.watch_health()))
            await self._stopping.wait()
            for task in watching:
                task.cancel()
        await self._shut_down()
        return 0

    def stop_at_once(self) -> None:
        """Stop without waiting for load balancers. Running requests still finish."""
        self._drain_s = 0.0
        self._stopping.set()

    async def _shut_down(self) -> None:
        log.info("stopping")
        self._is_leaving = True
        self._stopping.clear()
        await wait_at_most(self._stopping, self._drain_s)  # a second signal ends the wait
        await self._http.stop(STOP_S)
        await self._admin.stop(0.0)
        self._keys.stop()
        self._parts.registry.close()
        if self._store is not None:
            await self._store.close()
        self._journal.flush()
        self._access_log.close()

    # --- configuration ----------------------------------------------------------------------------

    @property
    def content(self) -> bytes | None:
        """The content of the configuration file that is in use."""
        return self._loaded.content

    async def reload(self) -> None:
        await self._load_again(True, await self._contents())

    async def _watch_config(self) -> None:
        seen: Contents = self._loaded.content, self._loaded.jwks
        while True:
            await wait_at_most(self._hangup, POLL_S)
            is_hangup = self._hangup.is_set()
            self._hangup.clear()
            await asyncio.to_thread(self._certificates.refresh, self._wall_s(), is_hangup)
            await asyncio.to_thread(self._parts.registry.refresh_certificates)
            found = await self._contents()
            # Keep retrying after an error: the fix may be in an unwatched file that only the rejected
            # configuration names.
            is_due = found != seen or bool(self._config_problem)
            if is_hangup or (is_due and await self._is_written(found)):
                seen = found
                await self._load_again(is_hangup, seen)

    async def _contents(self) -> Contents:
        return await asyncio.to_thread(contents, self._source, self._loaded.settings)

    async def _is_written(self, found: Contents) -> bool:
        """Whether the files have stopped changing. A half-written file may be valid but lack routes."""
        await asyncio.sleep(SETTLE_S)
        return await self._contents() == found

    async def _load_again(self, is_hangup: bool, seen: Contents) -> None:
        try:
            loaded = await asyncio.to_thread(self._load_and_try)
        except ConfigError as error:
            problem = str(error)
            if is_hangup or problem != self._config_problem:
                log.error("the configuration was not reloaded: %s", problem)
            self._config_problem = problem
            return
        if not is_hangup and loaded.content != seen[0]:
            return  # the file has changed again meanwhile
        self._config_problem = ""
        if (loaded.settings, loaded.jwks) == (self._loaded.settings, self._loaded.jwks):
            return
        self._gateway.chain = self._assemble(loaded)
        self._keys.fetch()
        self._parts.registry.check_health()
        self._loaded = loaded
        log.info("reloaded the configuration")
        self._log_warnings()

    def _load_and_try(self) -> Loaded:
        """Load the configuration and build a throwaway chain from it, so that a failure changes nothing.

        Blocks. Raises: ConfigError."""
        with as_config_error(self._source):
            loaded = load(self._source)
            if loaded.settings != self._loaded.settings:
                keys = _token_keys(self._loop, Names(self._loop))
                verifiers = keys.configure(loaded.settings.jwt_sections, loaded.jwks)
                assemble(loaded.settings, self._parts._replace(registry=Registry(self._loop)), verifiers)
        return loaded

    def _assemble(self, loaded: Loaded) -> Chain:
        verifiers = self._keys.configure(loaded.settings.jwt_sections, loaded.jwks)
        return assemble(loaded.settings, self._parts, verifiers)

    def _log_warnings(self) -> None:
        for warning in self._warnings():
            log.warning("%s", warning)

    def _warnings(self) -> list[str]:
        changed = [f"{name} has changed, which needs a restart" for name in self.awaiting_restart()]
        return self._loaded.settings.warnings() + changed

    def awaiting_restart(self) -> list[str]:
        """The names of the settings whose changes are not in effect."""
        settings = self._loaded.settings
        return [
            name for name in READ_AT_START if getattr(settings, name) != getattr(self._started_with, name)
        ]

    # --- readiness, metrics and the access log ---------------------------------------------------

    def readiness(self) -> Readiness:
        warnings = self._warnings() + self._certificates.warnings(self._wall_s())
        warnings += self._parts.registry.certificate_warnings(self._wall_s())
        if self._config_problem:
            warnings.append(f"the configuration was not reloaded: {self._config_problem}")
        for target in self._parts.registry.targets:
            if not target.breaker.is_closed:
                warnings.append(f"{target.name} has failed too often and gets no requests")
        is_open = self._started_with.without_policies == "open"
        if is_open and self._parts.limits is not None and not self._parts.limits.knows_policies:
            warnings.append("the store has not answered since the start: shared rate limits are not enforced")
        if self._store is not None and self._store.problem:
            warnings.append(f"the store cannot be used: {self._store.problem}")
        if self._keys.problem and self._keys.are_loaded:
            warnings.append(f"the JWT keys could not be refreshed: {self._keys.problem}")
        checks = {
            "running": "it is stopping" if self._is_leaving else "",
            "jwt_keys": "" if self._keys.are_loaded else f"not loaded: {self._keys.problem}",
        }
        if self._store is not None and not (is_open or self._store.limiter.has_policies):
            checks["policies"] = "not read from the store yet; see policies_file and without_policies"
        return Readiness(checks, warnings)

    def _publish(self, records: Sequence[RequestRecord]) -> None:
        self._metrics.count(records)
        self._access_log.write(records)

    def metrics(self) -> GatewayMetrics:
        self._journal.flush()
        metrics = self._metrics
        metrics.show(self._parts.registry)
        for setting, left_s in self._certificates.seconds_left(self._wall_s()).items():
            metrics.certificate_expires.of(setting).value = left_s
        metrics.connections.of().value = self._http.connection_count
        metrics.dropped.of().value = self._http.dropped
        metrics.refused.of().value = self._http.refused
        metrics.is_config_good.of().value = not self._config_problem
        metrics.log_lost.of().value = self._access_log.lost_count
        metrics.stderr_lost.of().value = lost_line_count()
        metrics.refused_handshakes.of().value = self._http.refused_handshakes
        return metrics


def _token_keys(loop: asyncio.AbstractEventLoop, names: Names) -> KeyRing:
    def target_of(url: str) -> Target:
        breaker = Breaker(failures_max=sys.maxsize, open_s=0, probe_s=0)
        return Target(loop, origin_of(url), breaker, resources=Resources(loop, names=names))

    return KeyRing(lambda: JwtKeys(target_of, time.monotonic, loop.call_later))


async def listen_on(
    server: HttpServer, name: str, address: str, *, is_shared: bool, tls: TlsPort | None = None
) -> None:
    host, port = split_address(address)
    try:
        await server.start(await asyncio.to_thread(bindable, host), port, is_shared=is_shared, tls=tls)
    except OSError as error:
        raise Fatal(f"{name}: cannot listen on {address}: {error.strerror or error}") from error


async def _build(source: Source, loaded: Loaded) -> Server:
    with as_config_error(source):
        return Server(source, loaded)


def check(source: Source, loaded: Loaded) -> None:
    """Build the server as `run` does, without listening or connecting. Raises: ConfigError."""
    asyncio.run(_build(source, loaded))


def run(source: Source, loaded: Loaded) -> int:
    """Run the gateway until SIGTERM or SIGINT, and return the exit code. Raises: ConfigError."""

    async def main() -> int:
        server = await _build(source, loaded)
        return await server.run()

    return run_loop(main())


def run_loop(main: Coroutine[Any, Any, int]) -> int:
    """Run a process's main coroutine, and return the exit code."""
    keep_large_blocks()
    try:
        return run_on_best_loop(main)
    except Fatal as error:
        log.critical("cannot start: %s", error)
        return 1
