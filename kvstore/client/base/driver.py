"""The base class of the drivers, which perform the I/O of `Client` and of `AsyncClient`.

A plan is a generator that yields I/O requests, called effects; see `client/transport/plan.py`.
"""

import os
import weakref
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NoReturn

from kvstore.base import forks
from kvstore.base.interruptions import ignoring
from kvstore.client import arguments
from kvstore.client.transport.exchange import CLIENT_CLOSED, CLOSED, Event, Send, Sleep
from kvstore.client.transport.plan import ApiCall, ClientCore, Plan, execute, time_limit_s
from kvstore.client.transport.routes import Routes
from kvstore.client.transport.session import Sessions
from kvstore.errors import InvalidArgument, Unavailable

if TYPE_CHECKING:
    from kvstore.base.tls.client import ClientTls
    from kvstore.client.arguments import Duration
    from kvstore.client.transport.reachability import Probes
    from kvstore.client.transport.trust import Trust


FINISH_LOOK_S = 0.005
"""How often a closing client looks whether its finished jobs are acknowledged."""
LAPSED_MAX = 256


class BaseDriver(forks.PerProcess):
    """Runs plans for a client and for its watches, leases, locks and transactions.

    The return types here are those of the blocking driver. The asyncio driver returns awaitables of them.

    Closing has four steps. It waits until finished jobs are acknowledged. It ends the waits of `claim`. It
    lets background work hand back what the client holds. Then it cuts all connections and pauses, and answers
    every request with `CLOSED`, so that each remaining call ends and says whether it may have been
    applied."""

    is_finishing = False
    """True from the moment at which `close` is called. Workers then begin no more jobs."""
    is_closing = False
    """True from the second step of closing."""

    def __init__(
        self,
        endpoints: tuple[str, ...],
        timeout: Duration,
        *,
        is_routing: bool,
        is_patient: bool,
        trust: Trust | None = None,
        token: str | None = None,
        token_file: str | os.PathLike[str] | None = None,
        follows_endpoints: bool = False,
        accepts_stale: bool = False,
    ) -> None:
        super().__init__()
        self.timeout_s = time_limit_s(timeout)
        """The default timeout of a call."""
        self.attached: dict[object, Any] = {}
        """State shared by all queues and objects of `kvstore.apps` that use this client."""
        self.followers: dict[Callable[[], None], None] = {}
        """Each starts a background watch that a forked child needs even if it never reads the copy."""
        self._endpoints, self._follows_endpoints = endpoints, follows_endpoints
        self._token = _token_source(token, token_file)
        self._is_routing, self._is_patient, self._accepts_stale = is_routing, is_patient, accepts_stale
        self._tls: ClientTls | None = None
        routes = Routes(endpoints)
        if routes.is_tls or trust is not None:
            from kvstore.client.transport.trust import (
                tls_of,  # imported late, so that one-shot commands start faster
            )

            self._tls = tls_of(routes, trust)
        self._reset()

    def _reset(self) -> None:
        """Create the state of this process. A forked child must not keep its parent's session: the store
        would take the writes of one process for retries of the other's."""
        self._must_start_followers = bool(self.followers)
        self.ackers: dict[Callable[[], bool], None] = {}
        """Each tells whether `close` must still wait for an acknowledgement."""
        self.lapsed: deque[Any] = deque(maxlen=LAPSED_MAX)
        """The renewers of the latest lost claims that the store may still have. So they can be released even
        after the program has dropped them."""
        sessions = Sessions(lambda: os.urandom(16).hex())
        # A cycle would keep the sockets of a dropped client open until the garbage collector runs.
        driver = weakref.proxy(self)

        def spawn(survey: Plan[None]) -> None:
            driver.begin_survey(survey)

        def probe(probes: Probes) -> None:
            driver.begin_probes(probes)

        parents: ClientCore | None = getattr(self, "_core", None)
        self._core = ClientCore(
            Routes(self._endpoints, probe), sessions, is_routing=self._is_routing, is_patient=self._is_patient
        )
        self._core.accepts_stale = self._accepts_stale
        if self._follows_endpoints:
            self._core.spawn_survey = spawn
            if parents is not None and parents.routes.is_standby:
                self._core.inherit_standby(parents.routes)

    def _owes_acks(self) -> bool:
        return not self.is_closing and any(is_busy() for is_busy in self.ackers.copy())

    def begin_survey(self, survey: Plan[None]) -> None:
        """Run a plan in the background. Unlike with `in_background`, `close` cuts it short."""
        raise NotImplementedError

    def begin_probes(self, probes: Probes) -> None:
        self.begin_survey(probes)

    @property
    def core(self) -> ClientCore:
        self._notice_fork()
        if self._must_start_followers:
            self._start_followers()
        return self._core

    def _start_followers(self) -> None:
        with ignoring(RuntimeError):  # Outside the client's event loop, this is left to a later call.
            for start in () if self.is_finishing else self.followers.copy():
                start()
            self._must_start_followers = False

    def __reduce__(self) -> NoReturn:
        raise TypeError("a client can not be sent to another process: make one there")

    def limit(self, timeout: Duration | None) -> float:
        """Return `timeout` in seconds, or the client's default if it is None."""
        return self.timeout_s if timeout is None else time_limit_s(timeout)

    def call[T](self, call: ApiCall[T], timeout: Duration | None) -> T:
        return self.call_within(call, self.limit(timeout))

    def call_within[T](self, call: ApiCall[T], limit_s: float) -> T:
        return self.drive(execute(self.core, call, limit_s, self.event()))

    def call_then[T, U](self, call: ApiCall[T], limit_s: float, finish: Callable[[T], U]) -> U:
        """Make the call and return `finish(result)`."""

        def plan() -> Plan[U]:
            return finish((yield from execute(self.core, call, limit_s, self.event())))

        return self.drive(plan())

    def ready[T](self, result: T) -> T:
        """Return a result that needed no I/O. The asyncio driver overrides this to make the result
        awaitable."""
        return result

    def drive[T](self, plan: Plan[T]) -> T:
        raise NotImplementedError

    def in_background(self, plan: Plan[Any]) -> object:
        """Run a plan and ignore its errors. `close` waits briefly for it."""
        raise NotImplementedError

    def claim[T](self, plan: Plan[T], give_up: Callable[[], Plan[None] | None]) -> T:
        """Run a plan that waits to acquire something, like a lock. If the client is closing, the call raises
        Unavailable instead. A call that fails or is cancelled may still have acquired it. So the plan from
        `give_up` then runs in the background to release it, and `close` waits for that plan."""
        raise NotImplementedError

    def pause(self, seconds: float) -> None:
        """Sleep for `seconds`, or until the client begins to close."""
        raise NotImplementedError

    @staticmethod
    def event() -> Event:
        """Return an event with the current time and a new random number, to start a plan with."""
        raise NotImplementedError


class OneReader:
    """Refuses a second thread or task in a scan or watch, where both would get the same data."""

    process: int | None = None
    """That of the reader. A thread resets it in a `finally`, because `__exit__` could be interrupted."""

    def enter(self) -> None:
        process = forks.process()  # A forked child must ignore a reader in its parent process.
        if self.process == process:
            raise RuntimeError("another thread or task is reading this scan or watch: give each its own")
        self.process = process

    __enter__ = enter

    def __exit__(self, *exception: object) -> None:
        self.process = None


def check_pause(effect: Send | Sleep, has_paused: bool) -> bool:
    """Stop a plan that retries after every error, and so would run for ever on a closed client. After the
    close, an ordinary call pauses at most once before it gets `CLOSED` and ends. So a second pause raises
    Unavailable. Returns the new `has_paused`."""
    if not isinstance(effect, Sleep) or not effect.seconds:
        return has_paused
    if has_paused:
        raise Unavailable(CLOSED.detail, reason=CLIENT_CLOSED)
    return True


def _token_source(token: str | None, path: str | os.PathLike[str] | None) -> Callable[[], str | None]:
    if path is None:
        fixed = arguments.token(token)
        return lambda: fixed
    if token is not None:
        raise InvalidArgument("give token or token_file, not both")
    from kvstore.client.transport.token_file import TokenFile

    return TokenFile(path).current
