"""The roles of whole queues: of a lock, a semaphore or an election."""

import json
from typing import Any

from kvstore.base.http.messages import Response
from kvstore.client.transport import codec
from tests.sim.checks.pace import DRIFT_MAX
from tests.sim.clients.caller import parse
from tests.sim.runs.holders.holds import QUEUES, Lock, keep_trying
from tests.sim.runs.holders.role import LATE_S, Role
from tests.sim.world.plans import PlanClient
from tests.sim.world.threads import Event, Future, Thread, sleep

REQUEST_S_MAX = 300.0
"""The longest wait of one request."""
DROP_S = 5.0
"""A waiter leaves the queue when it has been silent for its TTL and this."""
PICKUP_S = 4.0
"""In a trouble, a waiter may need this long to learn of its turn: it must first leave a silent node."""


def hung(role: Role) -> None:
    """A program hangs with all permits and many waiters. A living waiter behind them is served after one TTL,
    and no dead one is announced. It may take two TTLs, and one dead candidate for each permit, if the holders
    were not in step with the waiters: they released, or a trouble held up requests. With unequal TTLs it
    takes at most two of the longest."""
    line, program, troubles = Line(role), role.client(), role.troubles
    holds = [line.acquire(program, "holder") for _ in range(line.permits)]
    for hold in holds:
        role.start(program.run, hold.claim.keep(program.core))
    count = role.rng.choice((1, 3, 6))
    shares = (1.0,) if role.rng.random() < 0.8 else (0.5, 1.0, 1.5)
    ttls_s = [role.ttl_s * role.rng.choice(shares) for _ in range(count)]
    are_equal = {*ttls_s} == {role.ttl_s}
    for number, ttl_s in enumerate(ttls_s):
        role.start(line.acquire, program, f"dead{number}", ttl_s)
        sleep(role.rng.uniform(0, 0.2))
    waiter = role.start(line.take_turn, role.client(), "living")
    sleep(role.rng.uniform(0.1, role.ttl_s / 2))

    program.awake.clear()
    role.count("hung programs")
    is_in_step = are_equal and all(each.claim.remaining_s > role.ttl_s * 0.66 for each in holds)
    is_in_step &= troubles.calm_since < role.now
    if role.rng.random() < 0.25:
        is_in_step = False
        line.release(holds[0], role.client())
    sleep(0.05)
    is_in_step &= troubles.calm_since < role.now
    silent_at, announced = troubles.wait_for_calm(), set()
    bound_s = max(role.ttl_s, *ttls_s) * (1 if is_in_step else 2) + LATE_S
    while waiter.is_alive() and "living" not in line.fences:
        late_s = role.uptime.counted_s_min(line.key, silent_at) - bound_s
        if late_s > (0.0 if troubles.calm_since <= silent_at else PICKUP_S + troubles.backlog_s):
            role.fail(f"the living waiter is not served behind {count} that hang since {silent_at:.2f}")
            return
        holders = line.holders()
        if "living" not in line.fences:
            announced |= {each for each in holders if each.startswith("dead")} - line.fences.keys()
        waiter.join(1.0)
    if are_equal and len(announced) > (0 if is_in_step else line.permits):
        role.fail(f"dead candidates were announced: {sorted(announced)}")


def patient(role: Role, wait_s: float = 0.0) -> None:
    """Waiters keep their order behind living holders, through all troubles and for at least `wait_s`. One of
    them hangs until it is dropped, and joins again. One waits in a single plain request."""
    line, began_at, is_over = Line(role), role.now, Event()

    line.keep_permits(is_over)
    sleeper = role.client()
    threads = {name: line.join(line.take_turn, role.client(), name) for name in ("first", "second")}
    threads["sleeper"] = line.join(line.take_turn, sleeper, "sleeper")
    if not wait_s:
        threads["plain"] = line.join(line.wait_plainly)
    sleeper.awake.clear()
    role.uptime.wait(line.key, role.troubles.wait_for_calm(), role.ttl_s + DROP_S + LATE_S)
    role.site.healing.wait()
    threads["third"] = line.join(line.take_turn, role.client(), "third")
    sleeper.awake.set()
    sleep(max(1.0, began_at + wait_s - role.now))

    if early := line.fences.keys() - {"holder"}:
        role.fail(f"{sorted(early)} were served beside a living holder")
    is_over.set()
    for thread in threads.values():
        thread.join()
    served = sorted(line.fences, key=line.fences.get)
    if served != [
        each for each in ("holder", "first", "second", "plain", "third", "sleeper") if each in served
    ]:
        role.fail(f"the waiters were served out of order: {served}")
    role.count("queues served in order")


def very_patient(role: Role) -> None:
    patient(role, REQUEST_S_MAX + 5.0)


def impatient(role: Role) -> None:
    """Callers come until a trouble begins, and wait in one request each. It may keep them from leaving the
    queue, but it does not extend their waits: none of them gets the lock afterwards."""
    line, is_over, wait_s = Line(role), Event(), role.rng.randint(2, 8)

    def ask() -> None:
        if (response := line.ask_plainly(wait_s)) and response.status < 500 and response.status != 409:
            role.fail(f"a caller behind a living holder gets {response.status}: {response.body}")

    line.keep_permits(is_over)
    entered_at = role.now
    while role.site.goes_on(role.rng.uniform(0, 1.0)) and role.troubles.calm_since <= entered_at:
        line.join(ask)
        entered_at = role.troubles.wait_for_calm()  # A trouble that begins now may hold the request up.
    while role.uptime.clock_s_min(line.key, entered_at) < wait_s + DROP_S + LATE_S:
        sleep(0.2)
    is_over.set()
    role.count("queues of callers that gave up")
    while "holder" in (holders := line.holders()) and "plain" not in holders:
        sleep(0.1)
    if "plain" in holders:
        role.fail("the lock has gone to a caller that had given up")


class Line:
    """One queue. It checks that no more clients believe to hold than there are permits."""

    def __init__(self, role: Role) -> None:
        self._role, self._reader = role, role.client()
        self._queue = QUEUES[role.kind](role.name, "plain")
        self.key, self.permits = self._queue.key, self._queue.permits
        self._holds: list[Lock] = []
        self.fences: dict[str, int] = {}
        """Of the callers that were served, by their values."""

    def acquire(self, client: PlanClient, value: str, ttl_s: float = 0.0) -> Lock:
        role = self._role
        self._holds.append(hold := Lock(role.kind, client, role.name, ttl_s or role.ttl_s, value))
        self.fences[value] = hold.fence
        role.site.world.note(f"{role.name}: {value} has fence {hold.fence}")
        if sum(each.claim.remaining_s > each.claim.ttl_s * DRIFT_MAX for each in self._holds) > self.permits:
            role.fail(f"{value} is one holder too many")
        return hold

    def release(self, hold: Lock, client: PlanClient) -> None:
        hold.claim.end()
        client.call(hold.release)

    def keep_permits(self, is_over: Event) -> None:
        """Living holders take all permits, and release them at the event."""
        role = self._role

        def keep(hold: Lock) -> None:
            if not keep_trying(hold, role.ttl_s, lambda seconds: not is_over.wait(seconds)):
                role.fail("a living holder has lost its hold")
            self.release(hold, hold.client)

        for _ in range(self.permits):
            role.start(keep, self.acquire(role.client(), "holder"))

    def take_turn(self, client: PlanClient, value: str) -> None:
        hold = self.acquire(client, value)
        sleep(0.1)
        self.release(hold, client)

    def wait_plainly(self) -> None:
        """The request may fail with its node or its shard, but must not be told that its place is gone."""
        role = self._role
        if (response := self.ask_plainly(REQUEST_S_MAX)) is None:
            return
        if response.status == 200:
            role.count("plain waiters served")
            self.fences["plain"] = (granted := parse(response.body))["fence"]
            self._reader.call(self._queue.release(granted["token"]))
        elif response.status < 500:
            role.fail(f"a plain request has lost its place: {response.body}")

    def ask_plainly(self, wait_s: float) -> Response | None:
        """Waits in one request. None if its node dies."""
        role, cluster, answer = self._role, self._role.site.cluster, Future()
        if (process := cluster.processes.get(role.site.some_node())) is None:
            return None
        fields = {"ttl": role.ttl_s, "wait": wait_s, "value": "plain"}
        if self.permits > 1:
            fields["permits"] = self.permits
        headers = {"Content-Type": "application/json"}
        cluster.request(
            process.name, "POST", self._queue.path, headers, json.dumps(fields).encode(), answer.settle
        )
        while not answer.ended.wait(1.0):
            if not process.runtime.is_alive:
                return None
        return answer.result()

    def join(self, *work: Any) -> Thread:
        """Starts a waiter, and gives it the time to enter the queue. No trouble may be near."""
        thread = self._role.start(*work)
        sleep(0.2)
        return thread

    def holders(self) -> list[str]:
        """The values that an observer sees."""
        found = self._reader.call(self._queue.leader()._replace(decode=codec.document))
        return [each.get("value", "") for each in found.get("holders", [found])]
