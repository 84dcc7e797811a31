"""This node's *mark*, and the marks that it has heard of its peers.

A mark is a number that rises while its node takes part in Raft. It is in the node's log before any peer hears
it. So what a peer remembers says something about the directory with which a node has started:

| the peer's number is | the directory |
|---|---|
| higher | is an older copy |
| at most `SLACK` lower | reaches as far as that peer saw the node run: the peer vouches for it |
| still lower | went on without that peer, for a time that the peer cannot know |

Only marks of one *lineage* are compared. A node begins a new lineage if damage has erased its mark, or if an
operator vouches for it.
"""

from collections.abc import Callable
from typing import Final

from kvstore.base.runtime.protocols import Lane
from kvstore.node.replication.host import Host
from kvstore.types import Mark, NodeId, machine_of
from kvstore.wal import MarksRecord, Recovered
from kvstore.wire import rollback_messages as messages

PERIOD_S: Final = 0.5
"""A mark rises at most once in this time, and the peers' marks are logged as often."""
IDLE_S: Final = 10.0
"""While the replicas' logs do not change, the mark still rises once in this time, so that an old image of an
idle node is recognised too."""
SLACK: Final = 4
"""A peer vouches for a directory whose mark is at most this far above the one that the peer has heard. So
nodes that fail within this many periods of each other can vouch for each other."""
TORN: Final = 1
"""A directory's mark may be this far below the one that a peer has heard without being an older copy. Bit rot
in the log's last batch looks like a torn write, so recovery may have dropped the newest mark."""
FIRST: Final = Mark(0, 0)


def is_older(mark: Mark, heard: Mark) -> bool:
    """Whether a directory with `mark` is an older copy of one from which a peer has heard `heard`."""
    return mark.lineage == heard.lineage and mark.number + TORN < heard.number


class Marks:
    """`place` is `Files.place` of the log. `silence_s` is the time since a peer's last heartbeat."""

    def __init__(
        self, host: Host, recovered: Recovered, place: str, silence_s: Callable[[NodeId], float]
    ) -> None:
        self._host = host
        self._place = place
        self._silence_s = silence_s
        self._logged = recovered.marks or MarksRecord(FIRST, place, {}, ())
        self.own = self._logged.own
        self._at_start = self.own if self._logged.place == place else None
        """The mark with which this process started, or None if no peer may vouch for it. That is so if the
        log's files are not the ones that were last written, or if the previous process had not caught up."""
        if recovered.marks is None and (recovered.damage or recovered.has_lost_track):
            self.begin_lineage(host.runtime.rng.getrandbits(62) + 1)
        self._heard = dict(self._logged.heard)
        self.gone = set(self._logged.gone)
        """The peers that are older copies, or were named dead, and have not taken part since."""
        self._has_risen = False
        self._is_logging = False
        self._company: set[NodeId] = set()
        self._progress = 0
        self._rises_owed = 0
        self._rose_at = host.runtime.now()

    def begin_lineage(self, lineage: int) -> None:
        """Does nothing if the log has that lineage already."""
        if lineage != self.own.lineage:
            self.own, self._at_start = Mark(lineage, 0), None

    @property
    def is_logged(self) -> bool:
        return self._logged.own == self.own

    def of(self, node: NodeId) -> Mark:
        return self._heard.get(node, FIRST)

    def vouches(self, node: NodeId, heard: Mark) -> bool:
        """Whether a peer that remembers `heard` saw the end of this directory's last process. The other nodes
        of this machine do not count, because they share its disk."""
        start = self._at_start
        if start is None or start.lineage != heard.lineage or machine_of(node) == machine_of(self._host.me):
            return False
        return 0 <= start.number - heard.number <= SLACK

    def hear(self, node: NodeId, mark: Mark) -> None:
        """Note the mark of a peer that takes part in Raft."""
        heard = self.of(node)
        if not is_older(mark, heard):
            self._heard[node] = max(mark, heard) if mark.lineage == heard.lineage else mark
            self.gone.discard(node)

    def tell(self, node: NodeId) -> None:
        mine = self._logged.own if self._has_risen else None
        self._host.post(node, Lane.CONTROL, messages.Marks(mine, self.of(node)))

    def advance(self, *, takes_part: bool, is_proven: bool) -> None:
        """Call this every `PERIOD_S`. `is_proven` says that the directory is known to be no older copy, or
        has caught up with all that it may have forgotten."""
        if self._is_logging:
            return
        rises = takes_part and self._is_rise_due()
        own = self.own._replace(number=self.own.number + rises)
        place = self._place if is_proven else "" if takes_part else self._logged.place
        record = MarksRecord(own, place, dict(sorted(self._heard.items())), tuple(sorted(self.gone)))
        if record != self._logged:
            self._is_logging = True
            self._host.persist([record], then=lambda: self._on_logged(record, rises))

    def _is_rise_due(self) -> bool:
        """Whether the mark should rise now.

        It rises whenever the replicas' logs have changed. After a peer has come or gone, it rises by more
        than `SLACK` even if they have not, so that a peer that has left cannot vouch for a later copy of the
        directory. It does not rise while the node hears no peer: such a node acknowledges nothing, and its
        last peer should still be able to vouch for it."""
        company, progress = self._others_heard(self._host.settings.lapse_s), self._progress_of_logs()
        if company != self._company:
            self._company, self._rises_owed = company, SLACK + 1
        is_alone = not self._others_heard((SLACK - 1) * PERIOD_S)
        now = self._host.runtime.now()
        if is_alone or not (self._rises_owed or progress != self._progress or now >= self._rose_at + IDLE_S):
            return False
        self._rose_at = now
        self._rises_owed, self._progress = max(0, self._rises_owed - 1), progress
        return True

    def _others_heard(self, within_s: float) -> set[NodeId]:
        """The nodes of other machines that have a link, and have sent a heartbeat within that time."""
        host = self._host
        linked = filter(host.transport.is_connected, host.peers)
        others = (node for node in linked if machine_of(node) != machine_of(host.me))
        return {node for node in others if self._silence_s(node) < within_s}

    def _progress_of_logs(self) -> int:
        return sum(each.core.term + each.core.last_index for each in self._host.replicas.values())

    def _on_logged(self, record: MarksRecord, has_risen: bool) -> None:
        self._logged, self._is_logging = record, False
        if has_risen and record.own.lineage == self.own.lineage:
            self.own, self._has_risen = record.own, True
            for node in self._host.peers:
                self.tell(node)
