"""Flags and experiments of the cluster, evaluated in this process."""

from __future__ import annotations  # noqa: TID253 - signatures name types that are not imported

import asyncio
import json
import logging
from collections.abc import Callable
from contextlib import suppress
from copy import copy
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple, get_args
from uuid import UUID

from kvstore.apps.document_copy import DocumentCopy
from kvstore.apps.flags.attributes import Attributes
from kvstore.apps.flags.exposures import Exposure as Exposure
from kvstore.apps.flags.exposures import OnExposure, Reporter
from kvstore.apps.flags.overrides import overridden, overrides
from kvstore.base.forks import now_s
from kvstore.base.interruptions import Latch
from kvstore.client import Resynced, arguments
from kvstore.client.following import AsyncBackgroundWatch, BackgroundWatch, WatchCallbacks, is_refusal
from kvstore.client.steps import Steps, run, run_async
from kvstore.errors import InvalidArgument, KvError, Unavailable
from kvstore.reserved import EXPERIMENTS
from kvstore.rules.documents import refuse
from kvstore.rules.experiments import stored
from kvstore.rules.experiments.experiment import UNAVAILABLE, UNKNOWN, Experiment, Variant

if TYPE_CHECKING:
    from kvstore.apps.document_file import FilePath
    from kvstore.client import AsyncClient, Change, Client
    from kvstore.client.arguments import Duration
    from kvstore.client.base.driver import BaseDriver

OnOutage = Literal["raise", "default"]
type User = str | int | UUID | None

FIRST_S: Final = 5.0
"""How long the first call waits for the experiments."""
WAIT_S: Final = 1.0
"""The default wait, in place of `FIRST_S`, if the caller has a fallback for an outage."""
POLL_S: Final = 0.01
WARNED_MAX: Final = 1000
"""How many names `is_enabled` remembers, so that it warns only once about each."""

_NOT_READ: Final = "the experiments have not been read in this process: `await ready()` first"

log = logging.getLogger("kvstore.apps.experiments")


class _Running(NamedTuple):
    experiment: Experiment
    revision: int


class _Copy:
    """The local copy of the cluster's experiments, and the state of its watch."""

    def __init__(
        self, is_async: bool, file: FilePath | None, on_outage: OnOutage, wait: Duration | None
    ) -> None:
        if on_outage not in get_args(OnOutage):
            refuse("on_outage", '"raise" or "default"', on_outage)
        self._wait_s = WAIT_S if wait is None else arguments.seconds(wait, "wait", may_be_zero=True)
        self._may_be_empty = on_outage == "default"
        self.expects_outage = self._may_be_empty or file is not None or wait is not None
        """Whether the caller passed `file`, `wait` or `on_outage="default"`."""
        self._is_async = is_async
        self.experiments = DocumentCopy(EXPERIMENTS, _parse, keeps_last_readable=True, file=file)
        self.callbacks = WatchCallbacks(self.on_change, self.on_fork, self.on_error)
        self.on_fork()

    def on_fork(self) -> None:
        self.is_current = False
        """True once this process has read the experiments, or has fallen back to older ones."""
        self.answered: Any = asyncio.Event() if self._is_async else Latch()
        """Set when the store has sent the experiments, or has denied access to them."""
        self.is_followed = False
        """Whether `AsyncExperiments.ready` has started the watch in this process."""
        self._error: KvError | None = None
        self._deadline: float | None = None
        self._has_warned = False

    def on_error(self, error: KvError) -> None:
        self._error = error
        if is_refusal(error):
            self.answered.set()
        else:
            self.answered.clear()

    def check_read(self) -> None:
        """Raise an error that says why, if the experiments are still unknown. Call this after waiting for
        `answered`."""
        error = self._error
        if self.is_current:
            return
        if error is not None and is_refusal(error):
            raise copy(error)
        cause = "" if error is None else f": {error}"
        raise Unavailable(f"the experiments could not be read in time{cause}") from error

    def on_change(self, change: Change) -> None:
        self.experiments.apply(change)
        if isinstance(change, Resynced):
            self.is_current = True
            self.answered.set()

    def is_worth_waiting(self, driver: BaseDriver) -> bool:
        """Return whether a caller that has a fallback should keep waiting for the store. All callers in a
        process share one deadline, so an outage delays only the first ones."""
        now, routes = now_s(), driver.core.routes
        if self._deadline is None:
            self._deadline = now + self._wait_s
        if all(routes.is_suspect(address, now) for address in routes.addresses):
            self._deadline = now
        return now < self._deadline and not self.answered.is_set()

    def fall_back(self, *, has_default: bool = False) -> None:
        """Like `check_read`, but tolerate an outage if there is a fallback. The first choice is the
        experiments from the file or the parent process. The second is the caller's defaults."""
        try:
            self.check_read()
        except Unavailable as error:
            if self.experiments.was_read:
                self.is_current = True
                self.warn_once(f"{error}, so those last seen stay in force until the store answers")
            elif has_default or self._may_be_empty:
                self.warn_once(f"{error}, so the defaults apply until the store answers")
            else:
                raise

    def warn_once(self, message: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            log.warning("%s", message)


class _BaseExperiments[C: (Client, AsyncClient)]:
    """The methods that `Experiments` and `AsyncExperiments` share."""

    _is_async: bool
    _watch_type: Callable[..., BackgroundWatch | AsyncBackgroundWatch]

    def __init__(
        self,
        kv: C,
        *,
        on_exposure: OnExposure | None = None,
        exposure_once: bool = False,
        file: FilePath | None = None,
        on_outage: OnOutage = "raise",
        wait: Duration | None = None,
    ) -> None:
        self._driver: BaseDriver = kv._driver
        self._reporter = Reporter(on_exposure, exposure_once, is_async=self._is_async)
        self._copy = _Copy(self._is_async, file, on_outage, wait)
        self._following = self._watch_type(kv, self._copy.callbacks, prefix=EXPERIMENTS, snapshot=True)

    def variant(self, experiment: str, /, user: User = None, **attributes: Any) -> Variant:
        """Return the user's variant of the experiment. The same `user` always gets the same variant.

        Raises Unavailable if no experiments could be read yet, unless `on_outage` is "default"."""
        user = _checked(user, attributes)
        if overrides and (variant := overridden(experiment)) is not None:
            return _private_copy(variant)
        if not self._has_experiments(has_default=False):
            return UNAVAILABLE
        running = self._copy.experiments.documents.get(experiment)
        if running is None:
            return UNKNOWN
        variant = running.experiment.assign(user, attributes)
        if self._reporter.on_exposure is not None:
            self._expose(experiment, user, variant, running.revision)
        return _private_copy(variant)

    def is_enabled(
        self, flag: str, /, user: User = None, *, default: bool = False, **attributes: Any
    ) -> bool:
        """Return whether the flag is on for this user, or for these attributes without a user.

        Returns `default` if there is no such flag, if no flags could be read yet, if the flag needs a user
        and got none, or if its value is not true or false."""
        user = _checked(user, attributes)
        if overrides and (variant := overridden(flag)) is not None:
            return _switch_of(flag, variant, default)
        if not self._has_experiments(has_default=True):
            return default
        running = self._copy.experiments.documents.get(flag)
        if running is None:
            return default
        variant = running.experiment.assign(user, attributes)
        if self._reporter.on_exposure is not None and isinstance(variant.value, bool):
            self._expose(flag, user, variant, running.revision)
        return _switch_of(flag, variant, default)

    def close(self) -> None:
        """Stop the watch. Closing the client also stops it."""
        self._following.close()

    def _ready(self, timeout: Duration | None) -> Steps[None]:
        yield from self._wait(_limit_of(timeout, self._copy.expects_outage))
        if self._copy.expects_outage:
            self._copy.fall_back()
        else:
            self._copy.check_read()

    def _wait(self, limit_s: float | None) -> Steps[None]:
        if limit_s is not None and not self._copy.is_current:
            deadline = self._driver.event().now + limit_s
            while limit_s > 0 and not (self._copy.answered.is_set() or self._driver.is_closing):
                yield self._wait_for_answer(min(limit_s, POLL_S))
                limit_s = deadline - self._driver.event().now
        while limit_s is None and self._copy.is_worth_waiting(self._driver):
            yield self._wait_for_answer(POLL_S)

    def _wait_for_answer(self, limit_s: float) -> object:
        raise NotImplementedError

    def _has_experiments(self, *, has_default: bool) -> bool:
        raise NotImplementedError

    def _expose(self, name: str, user: str | None, variant: Variant, revision: int) -> None:
        if user is not None and variant.is_exposed:
            self._reporter.report(Exposure(name, user, _private_copy(variant)), revision)


class Experiments(_BaseExperiments["Client"]):
    """Evaluates flags and assigns variants to users, without a request to the cluster. It is thread-safe.

        experiments = Experiments(kv, on_exposure=track)
        experiments.is_enabled("checkout", default=False)
        experiments.variant("button", user="ann", country="de").name

    A watch keeps the experiments up to date; while it is disconnected, the last known state applies.
    `on_exposure` is called with an `Exposure` each time that a participating user is given a variant, or with
    `exposure_once` only the first time for each revision of the experiment. Its errors are logged.

    `file` keeps the experiments for a start during an outage. Without any, `variant` raises Unavailable, or
    with `on_outage="default"` returns the reason `unavailable`. With these arguments or `wait`, and in
    `is_enabled`, a process waits only until every node has failed once, and at most for `wait` (1 s)."""

    _is_async = False
    _watch_type = BackgroundWatch

    def __enter__(self) -> Experiments:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def ready(self, timeout: Duration | None = None) -> None:
        """Wait until all experiments have been read. The first evaluation of each process also waits.
        `timeout` is 5 s by default, or `wait` if that, `file` or `on_outage="default"` was given.

        Raises:
            Unavailable: the store did not answer in time, and neither `file` nor `on_outage` stands in.
            Unauthenticated, Denied: the client has no token, or no grant to read `_experiments/`."""
        self._following.start()
        run(self._ready(timeout))

    def _has_experiments(self, *, has_default: bool) -> bool:
        self._following.start()
        if not self._copy.is_current:
            run(self._wait(_limit_of(None, has_default or self._copy.expects_outage)))
            self._copy.fall_back(has_default=has_default)
        return self._copy.is_current

    def _wait_for_answer(self, limit_s: float) -> None:
        self._copy.answered.wait(limit_s)


class AsyncExperiments(_BaseExperiments["AsyncClient"]):
    """`Experiments` for an AsyncClient. `variant` is not awaited, so the experiments must be read first,
    by `async with` or by `ready`. Until then, `variant` and `is_enabled` raise Unavailable.

        async with AsyncExperiments(kv) as experiments:
            experiments.variant("button", user="ann").name

    An `async def` on_exposure runs as a task of the client's event loop."""

    _is_async = True
    _watch_type = AsyncBackgroundWatch
    _following: AsyncBackgroundWatch

    async def __aenter__(self) -> AsyncExperiments:
        try:
            await self.ready()
        except BaseException:
            self.close()
            raise
        return self

    async def __aexit__(self, *exception: object) -> None:
        self.close()
        await self._reporter.wait_for_tasks()

    async def ready(self, timeout: Duration | None = None) -> None:  # noqa: ASYNC109 - like every call of a client
        """Like `Experiments.ready`. Call it in each process."""
        self._following.start()
        self._reporter.use_running_loop()
        self._copy.is_followed = True
        await run_async(self._ready(timeout))

    async def _wait_for_answer(self, limit_s: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(limit_s):
                await self._copy.answered.wait()

    def _has_experiments(self, *, has_default: bool) -> bool:
        """Raises RuntimeError if the event loop has ended while this object and its client are still open."""
        self._following.check()
        if self._copy.is_current:
            return True
        if self._copy.is_followed and (has_default or self._copy.expects_outage):
            self._copy.fall_back(has_default=has_default)
        else:
            raise Unavailable(_NOT_READ)
        return self._copy.is_current


def _checked(user: User, attributes: dict[str, Any]) -> str | None:
    """Check the arguments of an evaluation, and return the user as text."""
    if isinstance(attributes.get("attributes"), dict):
        raise TypeError('attributes are keyword arguments: write plan="pro" or **attributes')
    if user is not None and not isinstance(user, str):
        if isinstance(user, bool) or not isinstance(user, int | UUID):
            raise TypeError(f"user must be text, an integer or a UUID, not {type(user).__name__}")
        return str(user)
    if user == "":
        raise InvalidArgument("user must not be empty: all without a name would get the same variant")
    return user


def _limit_of(timeout: Duration | None, is_brief: bool) -> float | None:
    """Return the seconds to wait for the experiments. None means: wait while `_Copy.is_worth_waiting` returns
    true."""
    if timeout is None:
        return None if is_brief else FIRST_S
    return arguments.seconds(timeout, "timeout", may_be_zero=True)


def _switch_of(name: str, variant: Variant, default: bool) -> bool:
    if variant.reason == "off":
        return False
    if variant.reason == "no_user":
        return default
    if isinstance(variant.value, bool):
        return variant.value
    _warn_once(name)
    return default


@lru_cache(WARNED_MAX)
def _warn_once(name: str) -> None:
    log.warning(
        "%s has a value that is not true or false, so is_enabled returns its default: use variant", name
    )


def _private_copy(variant: Variant) -> Variant:
    """Return the variant with a copy of its value, so that the receiver may modify it."""
    if isinstance(variant.value, dict | list):
        return Variant(variant.name, _deep_copy(variant.value), variant.reason)
    return variant


def _deep_copy(value: Any) -> Any:
    if type(value) is dict:
        return {name: _deep_copy(each) for name, each in value.items()}
    return [_deep_copy(each) for each in value] if type(value) is list else value


def _parse(name: str, value: bytes, revision: int) -> _Running | None:
    try:
        definition = stored.read(json.loads(value))
        return _Running(Experiment(name, definition, convert=Attributes(name).convert), revision)
    except (ValueError, RecursionError, InvalidArgument) as error:
        log.warning("experiment %s cannot be read: %s", name, error)
        return None
