"""One bound on the memory of a node's large requests, over all its ports and shards.

A port reserves a request's size before it reads the rest of it. If there is no room, the request waits in its
socket, and only the bytes that have arrived count. If those do not fit either, it is refused.

Requests are counted in *groups*, such as the Redis commands of one shard. A group's limits are multiples of
the memory that is still free, so a group that hangs always leaves some for the others. The group that has the
least goes first.
"""

import math
from collections import OrderedDict, deque
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import TYPE_CHECKING, Final

from kvstore.errors import KvError, Overloaded

if TYPE_CHECKING:
    from kvstore.base.runtime.protocols import Runtime

BYTES_MAX: Final = 384 << 20
"""The default size of the budget."""
LARGE_BYTES: Final = 16 << 10
"""A request up to this size needs no reservation."""
LONG_BYTES: Final = 256 << 10
"""The size of one read from a socket. A port can leave a request unread only if it is longer."""
SWEEP_S: Final = 0.05
ARRIVAL_S: Final = 2.0
"""While others wait, a request that does not run this long after its turn loses its reservation."""
SILENCE_S: Final = 0.2
"""It loses it after this much silence, if most of what its group has been granted is still arriving."""
STANDSTILL_S: Final = 3.0
"""A group gets a turn this often even beyond its share, which requests that cannot wait may have filled."""
WAITING_SHARE: Final = 0.75
"""A request may wait for this share of its timeout. It needs the rest to run."""
BYTES_PER_TURN: Final = 4 << 20
"""Long requests of this total size start in one turn of the event loop, or twice as many are discarded.
Reading a thousand at once would make the turn so long that leases end."""
_LATE_S: Final = 1.0
"""After a request has waited in vain, the newest of its group goes first for this long."""
_RATIO: Final = 3
"""A group may take this multiple of the free memory. It is granted only this fraction of what is not granted
yet, because a request that runs is copied. So a lone group takes at most 3/4, and is granted 1/4."""


class State(Enum):
    WAITING = auto()
    GRANTED = auto()
    """The whole size counts. In the other states only the received bytes do."""
    SLOW = auto()
    """The sender has lost its reservation. It may go on while its bytes fit. If all such senders hold more
    than half of the budget, the oldest is refused."""
    REFUSED = auto()
    RELEASED = auto()


@dataclass(slots=True, eq=False)
class Reservation:
    """One request's part of the budget. Its owner must `release` it."""

    budget: Budget
    group: Hashable
    size: int
    since_s: float
    """When it was made or, if it had to wait, resumed."""
    state: State = State.RELEASED
    received_bytes: int = 0
    is_running: bool = False
    heard_at: float = 0.0
    waited_s: float = 0.0
    deadline: float = math.inf
    share_bytes: float = math.inf
    error: KvError | None = None
    """The reason of a refusal, unless that is a lack of room."""
    on_turn: Callable[[], None] | None = None
    is_paused: bool = False

    @property
    def is_refused(self) -> bool:
        return self.state is State.REFUSED

    @property
    def counted_bytes(self) -> int:
        if self.state is State.GRANTED:
            return self.size
        return self.received_bytes if self.state in (State.WAITING, State.SLOW) else 0

    def receive(self, byte_count: int) -> None:
        """Report how much of the request has arrived so far. This may refuse it."""
        self.budget._receive(self, byte_count)

    def resize(self, byte_count: int) -> None:
        """Set the size of a request that has arrived and runs. From now on it cannot lose its reservation."""
        self.budget._resize(self, byte_count)

    def release_before[T](
        self, done: Callable[[T, BaseException | None], None]
    ) -> Callable[[T, BaseException | None], None]:
        """Wrap the callback that gets the request's outcome."""

        def on_done(answer: T, error: BaseException | None) -> None:
            self.release()
            done(answer, error)

        return on_done

    def release_after(self, delay_s: float) -> None:
        """For a request that may be dropped without an answer once its caller is gone."""
        self.budget._runtime.call_later(delay_s, self.release)

    def release(self) -> None:
        self.on_turn, self.is_paused = None, False
        if self.state not in (State.REFUSED, State.RELEASED):
            self.budget._change(self, State.RELEASED)


@dataclass(slots=True)
class _Group:
    turn_at: float
    waiting: OrderedDict[Reservation, None] = field(default_factory=OrderedDict)
    arriving: dict[Reservation, None] = field(default_factory=dict)
    counted_bytes: int = 0
    granted_bytes: int = 0
    wanted_bytes: int = 0
    late_until: float = -math.inf


class Budget:
    def __init__(self, runtime: Runtime, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.buffers: list[Callable[[], int]] = []
        """Each returns the input that a listener holds without a reservation."""
        self.waiting_count = self.refused_count = self.stalled_count = 0
        self._runtime = runtime
        self._groups: dict[Hashable, _Group] = {}
        self._counted_bytes = self._granted_bytes = self._turn_bytes = self._slow_bytes = 0
        self._slow: dict[Reservation, None] = {}
        self._due: deque[Reservation] = deque()
        """Granted or refused, and still paused."""
        self._is_advancing = self._is_sweeping = False

    @property
    def used_bytes(self) -> int:
        return self._counted_bytes + sum(buffered() for buffered in self.buffers)

    @property
    def is_busy(self) -> bool:
        return bool(self.waiting_count or self._due)

    def wanted_bytes(self, group: Hashable) -> int:
        """The size of the group's requests that wait."""
        return self._groups[group].wanted_bytes if group in self._groups else 0

    def refusal(self) -> Overloaded:
        detail = f"this node has no room for another large request; requests_bytes_max is {self.bytes_max}"
        return Overloaded(detail, limit="requests_bytes_max", retry_after=1)

    def reserve(
        self,
        group: Hashable,
        size: int,
        received_bytes: int,
        on_turn: Callable[[], None],
        wait_s: float = math.inf,
        share_bytes: float = math.inf,
    ) -> Reservation:
        """Ask for room for a request that has begun to arrive. It waits for at most `wait_s`, and also while
        its group has been granted `share_bytes`.

        If the result `is_paused`, stop reading until `on_turn` is called, in a later turn of the event loop.
        Whenever it `is_refused`, drop the request's bytes, and answer with `refusal`. `on_turn` is also
        called if a slow sender is refused later."""
        now = self._runtime.now()
        new = Reservation(self, group, size, now, received_bytes=received_bytes, on_turn=on_turn)
        new.deadline, new.share_bytes = now + wait_s, share_bytes
        is_first = not (self.waiting_count and (self.wanted_bytes(group) or self._next(now)))
        if is_first and self._is_within_share(new) and self._has_room(new):
            self._grant(new, now)
            return self._paced(new)
        new.is_paused = True
        if self._fits(group, received_bytes):
            self._change(new, State.WAITING)
            self._sweep_later()
        else:
            self._refuse(new)
        return new

    def turn_away(self, size: int, error: KvError, on_turn: Callable[[], None]) -> Reservation:
        """Like `reserve`, for a request that is refused anyway. Discarding a long one needs a turn too."""
        return self._paced(Reservation(self, None, size, 0.0, State.REFUSED, error=error, on_turn=on_turn))

    def pace(self, byte_count: int, on_turn: Callable[[], None]) -> bool:
        """Note a long read from a socket that many requests share. After True, pause it until `on_turn`."""
        read = Reservation(self, None, byte_count, 0.0, on_turn=on_turn)
        self._start_or_pause(read)
        return read.is_paused

    def take(self, group: Hashable, byte_count: int) -> Reservation | None:
        """Count a request that has arrived and cannot wait. None means that it must be refused."""
        if self._fits(group, byte_count):
            return self.charge(group, byte_count)
        self.refused_count += 1
        return None

    def charge(self, group: Hashable, byte_count: int) -> Reservation:
        """Count memory that can neither wait nor be refused. The caller must have a bound of its own."""
        new = Reservation(self, group, byte_count, self._runtime.now(), is_running=True)
        self._change(new, State.GRANTED)
        return new

    # ---- the rules -------------------------------------------------------------------------------

    def _fits(self, name: Hashable, byte_count: int) -> bool:
        own_bytes = self._groups[name].counted_bytes if name in self._groups else 0
        return own_bytes + byte_count <= _RATIO * (self.bytes_max - self.used_bytes - byte_count)

    def _is_within_share(self, request: Reservation) -> bool:
        own_bytes = self._groups[request.group].granted_bytes if request.group in self._groups else 0
        left_bytes = self.bytes_max - self._granted_bytes - request.size
        is_within = own_bytes < request.share_bytes and _RATIO * (own_bytes + request.size) <= left_bytes
        return is_within or not own_bytes

    def _has_room(self, request: Reservation) -> bool:
        """While nothing is granted, nothing may ever make room. One request can then exceed the bound."""
        if not self._granted_bytes:
            return self._counted_bytes <= self.bytes_max
        return self.used_bytes + request.size - request.counted_bytes <= self.bytes_max

    def _next(self, now: float) -> Reservation | None:
        """Return the request whose turn it is. While that has no room, smaller ones do not pass it."""
        groups = (each for each in self._groups.values() if each.waiting)
        for group in sorted(groups, key=lambda each: (each.granted_bytes, each.turn_at)):
            first = next(reversed(group.waiting) if now < group.late_until else iter(group.waiting))
            is_overdue = now >= max(group.turn_at, first.since_s) + STANDSTILL_S
            if self._is_within_share(first) or (
                is_overdue and self._fits(first.group, first.size - first.counted_bytes)
            ):
                return first
        return None

    # ---- transitions -----------------------------------------------------------------------------

    def _grant(self, request: Reservation, now: float) -> None:
        request.heard_at = now
        self._change(request, State.GRANTED)
        self._groups[request.group].turn_at = now

    def _refuse(self, request: Reservation) -> None:
        self.refused_count += 1
        self._change(request, State.REFUSED)
        if request.is_paused:
            self._due.append(request)
            self._advance_soon()

    def _receive(self, request: Reservation, byte_count: int) -> None:
        if request.state in (State.REFUSED, State.RELEASED):
            return
        request.heard_at, added_bytes = self._runtime.now(), byte_count - request.counted_bytes
        if added_bytes <= 0 and request.state is State.GRANTED:
            request.received_bytes = byte_count
        elif added_bytes > 0 and not self._fits(request.group, added_bytes):
            self._refuse(request)
        else:
            self._change(request, request.state, (max(request.size, byte_count), byte_count))
            self._limit_slow()

    def _limit_slow(self) -> None:
        while self._slow_bytes > self.bytes_max // 2:
            oldest = next(iter(self._slow))
            oldest.is_paused = True
            self._refuse(oldest)

    def _resize(self, request: Reservation, byte_count: int) -> None:
        request.is_running = True
        state = State.GRANTED if request.state is State.SLOW else request.state
        self._change(request, state, (byte_count, byte_count))

    def _change(self, request: Reservation, state: State, sizes: tuple[int, int] | None = None) -> None:
        """Set a request's state, and perhaps its size and received bytes. Only this changes the totals."""
        if (group := self._groups.get(request.group)) is None:
            group = self._groups[request.group] = _Group(request.since_s)
        self._count(group, request, -1)
        request.state = state
        if sizes is not None:
            request.size, request.received_bytes = sizes
        self._count(group, request, 1)
        is_arriving = state is State.GRANTED and not request.is_running
        for members, is_member in (
            (group.waiting, state is State.WAITING),
            (group.arriving, is_arriving),
            (self._slow, state is State.SLOW),
        ):
            if is_member:
                members[request] = None
            else:
                members.pop(request, None)
        if not (group.counted_bytes or group.waiting):
            del self._groups[request.group]
        if self.waiting_count:
            self._advance_soon()

    def _count(self, group: _Group, request: Reservation, sign: int) -> None:
        byte_count = sign * request.counted_bytes
        group.counted_bytes += byte_count
        self._counted_bytes += byte_count
        if request.state is State.GRANTED:
            group.granted_bytes += byte_count
            self._granted_bytes += byte_count
        elif request.state is State.WAITING:
            group.wanted_bytes += sign * request.size
            self.waiting_count += sign
        elif request.state is State.SLOW:
            self._slow_bytes += byte_count

    # ---- in later turns --------------------------------------------------------------------------

    def _paced(self, request: Reservation) -> Reservation:
        if request.size - request.received_bytes > LONG_BYTES:
            self._start_or_pause(request)
        return request

    def _start_or_pause(self, request: Reservation) -> None:
        if self._due or not self._try_start(request):
            request.is_paused = True
            self._due.append(request)
        self._advance_soon()

    def _try_start(self, request: Reservation) -> bool:
        if self._turn_bytes >= BYTES_PER_TURN:
            return False
        self._turn_bytes += request.size // 2 if request.is_refused else request.size
        return True

    def _advance_soon(self) -> None:
        if not self._is_advancing:
            self._is_advancing = True
            self._runtime.call_soon(self._advance)

    def _advance(self) -> None:
        now, self._turn_bytes = self._runtime.now(), 0
        while (request := self._next(now)) and self._has_room(request):
            self._grant(request, now)
            self._due.append(request)
        self._is_advancing = False
        while self._due and self._try_start(self._due[0]):
            request = self._due.popleft()
            if request.is_paused and request.on_turn is not None:
                request.is_paused = False
                request.waited_s, request.since_s, request.heard_at = now - request.since_s, now, now
                request.on_turn()
        if self._turn_bytes:
            self._advance_soon()

    def _sweep_later(self) -> None:
        if self.waiting_count and not self._is_sweeping:
            self._is_sweeping = True
            self._runtime.call_later(SWEEP_S, self._sweep, self._runtime.now())

    def _sweep(self, previous_at: float) -> None:
        """Senders are judged as of the previous sweep. The time since may be a stall of this node."""
        self._is_sweeping, now = False, self._runtime.now()
        for group in list(self._groups.values()) if self.waiting_count else ():
            for request in [each for each in group.waiting if each.deadline <= now]:
                group.late_until = now + _LATE_S
                self._refuse(request)
            is_idle = 2 * sum(each.size for each in group.arriving) > group.granted_bytes
            for request in [each for each in group.arriving if not each.is_paused]:
                is_silent = is_idle and previous_at >= request.heard_at + SILENCE_S
                if is_silent or previous_at >= request.since_s + ARRIVAL_S:
                    self.stalled_count += 1
                    self._change(request, State.SLOW)
        self._limit_slow()
        self._advance_soon()
        self._sweep_later()
