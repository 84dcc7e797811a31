"""The health checks of a node: liveness, readiness, and warnings for operators.

*Not ready* means "send me no requests", so a check fails only if requests would do better at other nodes. A
problem of the whole cluster, such as full disks or a shard without a majority, is only a warning. Otherwise a
load balancer would remove all nodes at once, although they still serve other requests.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Final, Protocol

import msgspec

from kvstore.base.encoding.cluster_status import TroubleCode
from kvstore.node.cores.siblings import Siblings
from kvstore.node.meta import old_site
from kvstore.node.replication.host import Host

JOIN_S = 10.0
"""For this long after a start, the node is ready only if all its replicas know a leader, so that a rolling
restart waits for it. A shard that is leaderless for longer no longer makes this node unready."""
DETAIL_CHARS_MAX = 500
PUT_ASIDE = "put_aside"
"""The name of the warning that replicas have been set aside for the operator to inspect. The cluster
does not count as degraded because of it."""
VOUCHED = "vouched"
"""The name of the check that fails while a started node waits for a peer (`rollback/rejoining.py`)."""
_ORDER: Final = (
    *("member", VOUCHED, "leaders_known", "caught_up", "restored"),
    *("no_quarantine", "state_hash", "damaged_tablets", "no_room", "voters_kept", "disk_space", "log_disk"),
    *("transactions", "placement", "certificates", "strangers", PUT_ASIDE, "cores", "links"),
)
_RANKS: Final = {name: rank for rank, name in enumerate(_ORDER)}
"""The order in which checks are shown. Any others follow."""


class Check(msgspec.Struct, frozen=True):
    name: str
    is_ok: bool
    detail: str = ""
    is_warning: bool = False
    """The check passes, but an operator should read `detail`."""
    codes: tuple[TroubleCode, ...] = ()


def warning(name: str, detail: str, *codes: TroubleCode) -> Check:
    """A check that passes, and warns unless `detail` is ""."""
    return Check(name, True, detail, is_warning=bool(detail), codes=codes)


class Part(Protocol):
    def checks(self) -> Iterator[Check]:
        """The part's own readiness checks and warnings. Called only once the replicas are open."""


class Health:
    """Combines the checks of a node's parts. `waiting_for` says why its replicas are not open yet. `siblings`
    is None unless the machine runs a node for each core."""

    def __init__(
        self,
        host: Host,
        parts: Sequence[Part],
        waiting_for: Callable[[], list[str]],
        siblings: Siblings | None,
    ) -> None:
        self._host = host
        self._parts = parts
        self.waiting_for = waiting_for
        self._siblings = siblings
        self.is_leaving = False
        """A clean stop has begun. The node still serves, but reports that it is not ready."""

    def liveness(self) -> list[Check]:
        """Checks for problems that only a restart can fix. A slow disk is not among them: a restart would not
        make it faster, and would take a node out of the cluster."""
        log = self._host.log
        return [
            Check("running", not self._host.is_stopped),
            Check("log", not log.is_dead, "the log has failed" if log.is_dead else ""),
        ]

    def readiness(self) -> list[Check]:
        """Return the readiness checks of the whole machine, whose nodes all share this node's ports."""
        checks = self._own_readiness()
        if self._siblings is not None:
            problems = "; ".join(self._siblings.problems())
            checks.append(Check("other_cores", not problems, problems))
        return checks

    def is_ready_itself(self) -> bool:
        return all(each.is_ok or each.name == old_site.SWITCHED_AWAY for each in self._own_readiness())

    def own_problem(self) -> str:
        """Say why this node itself is not ready, or return "". A node without replicas reports
        nothing, so that its machine stays ready while it is being added."""
        checks = self._own_readiness()
        if not self.waiting_for() and not self._host.replicas:
            return ""
        failed = (f"{each.name}: {each.detail or 'failed'}" for each in checks if not each.is_ok)
        return "; ".join(failed)[:DETAIL_CHARS_MAX]

    def troubles(self) -> tuple[tuple[str, str], ...]:
        """The name and detail of every failed check and warning, for the status report to other nodes."""
        return tuple(
            (check.name, check.detail[:DETAIL_CHARS_MAX])
            for check in self._own_readiness()
            if check.is_warning or not check.is_ok
        )

    def trouble_codes(self) -> tuple[tuple[str, str], ...]:
        return tuple((check.name, code.value) for check in self._own_readiness() for code in check.codes)

    def _own_readiness(self) -> list[Check]:
        if reasons := self.waiting_for():
            return [Check("member", False, "; ".join(reasons))]
        running, log = self.liveness()
        if self.is_leaving:
            running = Check("running", False, "this node is stopping")
        checks = [check for part in self._parts for check in part.checks()]
        checks.sort(key=lambda check: _RANKS.get(check.name, len(_RANKS)))
        return [*checks, running, log]
