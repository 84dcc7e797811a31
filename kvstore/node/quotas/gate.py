"""Checks each write against the quotas at its shard's leader, before it enters the log.

A write that adds nothing always passes. Any other is admitted, refused, or held until that can be decided
(`ledger.py`). Followers count their use too, so that a new leader need not count first.
"""

import enum
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from kvstore.base.runtime.promises import sleep
from kvstore.base.runtime.turns import run_job
from kvstore.errors import Fatal, KvError, Overloaded, Unavailable
from kvstore.node.meta.cluster_map import ClusterMap
from kvstore.node.quotas import record
from kvstore.node.quotas.ledger import QuotaLedger, UseSurvey
from kvstore.node.replication.calls import Done, WriteCall
from kvstore.node.replication.host import Host
from kvstore.node.replication.replica import Replica
from kvstore.node.replication.routing.parts import ask_shards
from kvstore.node.replication.routing.router import Router
from kvstore.placement import hash_tag
from kvstore.store import commands
from kvstore.store.ops import Packed, unpack
from kvstore.store.quotas.ops import Refuse
from kvstore.store.quotas.queries import QuotaUse
from kvstore.store.quotas.use import NOTHING, Use, growth_of
from kvstore.store.request_identity import RequestIdentity, TxnIdentity
from kvstore.store.results import error_of
from kvstore.store.txn.ops import PREPARE, Prepare
from kvstore.types import META_SHARD, ShardId

COUNT_PAUSE_S: Final = 0.002
"""The node's meters pause this long between two pages of keys that they count."""
SURVEY_S: Final = 1.0
SURVEY_PAUSE_S: Final = 0.01
RECENT_S: Final = 0.05
"""For a Redis command, a survey of the other shards counts as fresh up to this age. Other writes are held
until a survey has begun after their arrival. A Redis command is resent instead, and so arrives anew each
time: by that rule no survey would ever be fresh enough."""
HELD_SHARE: Final = 0.8
"""A write waits for a decision for at most this share of the time to its deadline. Then it fails as not
applied."""

type Growth = Mapping[bytes, Use]
"""What a write adds to each quota's use, by the quota's prefix."""


class Outcome(enum.Enum):
    ADMIT = enum.auto()
    """The write fits, and is charged to its quotas."""
    REFUSE = enum.auto()
    """Some op of the write does not fit. The other ops are charged."""
    WAIT = enum.auto()
    """The use is not known well enough yet. Nothing is charged, and the caller must ask again."""


class Verdict(NamedTuple):
    outcome: Outcome
    refusals: Sequence[Refuse | None] = ()
    """With REFUSE, this has the refusal of each op, or None for an op that fits."""

    def first_error(self) -> KvError | None:
        """The error for the write's first op, if that op is refused."""
        refusal = self.refusals[0] if self.refusals else None
        return None if refusal is None else error_of(refusal.result())


_ADMIT: Final = Verdict(Outcome.ADMIT)
_WAIT: Final = Verdict(Outcome.WAIT)


class _Held(NamedTuple):
    since: int
    """The number of the node's latest survey of other shards when the write arrived. The write may be refused
    only on the figures of a later survey."""
    until_s: float
    prefixes: set[bytes]


class _Account:
    """The quota accounting of a shard, for one term in which this node leads it."""

    def __init__(self, replica: Replica) -> None:
        self.replica = replica
        self.term = replica.led_term
        self.ledgers: dict[bytes, QuotaLedger] = {}
        self.charges: dict[object, list[tuple[QuotaLedger, Use]]] = {}
        """The growth that was admitted but is not applied yet, for each call or group of Redis commands."""
        self.failed: dict[object, int] = {}
        """The writes that ended without an answer, each with a log index. Such a write may still take effect,
        so it stays charged until that index is applied."""
        self.held: dict[WriteCall, _Held] = {}
        self.held_bytes = 0
        self.awaited: set[bytes] = set()
        """The prefixes of the quotas for which writes are being held. Later writes under these quotas queue
        behind the held ones."""
        self.is_retry_due = False

    def hold(self, call: WriteCall, held: _Held) -> None:
        self.held[call] = held
        self.held_bytes += len(call.command)
        self.awaited |= held.prefixes


class QuotaGate:
    def __init__(self, host: Host, router: Router, cluster_map: ClusterMap) -> None:
        self._host = host
        self._runtime = host.runtime
        self._router = router
        self._map = cluster_map
        self.quotas: dict[bytes, tuple[str, record.Quota]] = {}
        """The name and the definition of each quota, by the prefix of the stored keys that it covers."""
        self.prefixes: tuple[bytes, ...] = ()
        self.refusal_counts = Counter[str]()
        self._accounts: dict[Replica, _Account] = {}
        self._retried: dict[WriteCall, _Held] = {}
        self._survey_count = 0
        self._is_counting = False
        cluster_map.on_change.append(self._on_map)
        self._on_map()

    def _on_map(self) -> None:
        named = record.decode(self._map.quotas)
        self.quotas = {quota.stored_prefix(): (name, quota) for name, quota in named.items()}
        self.prefixes = tuple(self.quotas)
        self._router.screen_write = self._screen if named else None
        for replica in self._host.replicas.values():
            replica.machine.meters.keep(self.prefixes if _holds_keys(replica) else ())

    def sweep(self) -> None:
        """Starts any counting that is due, releases the charges of failed writes, and retries held writes. It
        runs every tick."""
        if self.prefixes and not self._is_counting:
            self._count()
        for replica, account in list(self._accounts.items()):
            for holder, index in list(account.failed.items()):
                if replica.machine.applied >= index:
                    self._release(account, holder)
            self._retry(account)
            if not self._is_current(account) and self._accounts.get(replica) is account:
                del self._accounts[replica]

    def _count(self) -> None:
        """Counts one page of keys, and schedules the next page. Shards that this node leads are counted
        first."""
        self._is_counting = False
        replicas = () if self._host.is_stopped else self._host.replicas.values()
        for replica in sorted(replicas, key=lambda each: each.led_term is None):
            meters = replica.machine.meters
            meters.keep(self.prefixes if _holds_keys(replica) else ())
            try:
                self._is_counting = meters.count_page()
            except Fatal as error:
                replica.read_failed(error)
                self._host.mark_dirty(replica)
            if self._is_counting:
                self._runtime.call_later(COUNT_PAUSE_S, self._count)
                return

    def covers(self, key: bytes) -> bool:
        return key.startswith(self.prefixes)

    def led_use(self, prefix: bytes) -> Use:
        """The use in the shards that this node leads, as far as it is counted."""
        use = NOTHING
        for replica in self._host.replicas.values():
            if replica.led_term is not None and _holds_keys(replica):
                try:
                    use += replica.machine.use_of(prefix) or NOTHING
                except Fatal as error:
                    replica.read_failed(error)
        return use

    # ---- commands --------------------------------------------------------------------------------

    def _screen(self, replica: Replica, call: WriteCall) -> bool:
        """Carries out the verdict on a call, and returns whether the leader may propose it. A call that must
        wait is held. A refused prepare fails, and any other refused op is replaced by its refusal."""
        if not _holds_keys(replica) or call.done is None:
            return True
        identity, ops = commands.decode(call.command)
        try:
            growths = [growth_of(unpack(op).puts(), self.prefixes, replica.machine.head) for op in ops]
            if not any(growths) or _repeats_a_vote(replica, ops[0]):
                return True
            account, now = self._account_of(replica), self._runtime.now()
            # A write that waited for a transaction's lock is checked a second time, so drop its first charge.
            self._release(account, call)
            until_s = now + HELD_SHARE * (call.deadline - now)
            held = self._retried.get(call) or _Held(self._survey_count, until_s, set())
            verdict = (
                _WAIT if _awaits_a_try(replica, ops[0]) else self._decide(account, call, growths, held.since)
            )
        except Fatal as error:
            call.fail(replica.read_failed(error))
            return False
        if verdict.outcome is Outcome.WAIT:
            self._hold(account, call, held._replace(prefixes={each for growth in growths for each in growth}))
            return False
        call.done = partial(self._on_done, account, call, call.done)
        if verdict.outcome is Outcome.REFUSE:
            if ops[0][0] == PREPARE and (refused := verdict.first_error()) is not None:
                call.fail(refused)
                return False
            ops_left = [refusal or op for refusal, op in zip(verdict.refusals, ops, strict=True)]
            call.command = commands.encode(identity, ops_left)
        return True

    def _hold(self, account: _Account, call: WriteCall, held: _Held) -> None:
        limits = account.replica.limits
        if len(account.held) >= limits.queue_ops_max or account.held_bytes >= limits.queue_bytes_max:
            detail = f"shard {call.shard} has {len(account.held)} writes waiting for a quota to be measured"
            call.fail(Overloaded(detail, retry_after=1))
        else:
            account.hold(call, held)

    def _on_done(
        self, account: _Account, call: WriteCall, done: Done, answer: Any, error: BaseException | None
    ) -> None:
        if error is None:
            self._release(account, call)
        else:
            account.failed[call] = account.replica.core.last_index
        done(answer, error)

    def _retry_soon(self, account: _Account) -> None:
        if account.held and not account.is_retry_due:
            account.is_retry_due = True
            self._runtime.call_soon(self._retry, account)

    def _retry(self, account: _Account) -> None:
        waiting, account.held, account.held_bytes, account.awaited = account.held, {}, 0, set()
        account.is_retry_due = False
        for call, held in waiting.items():
            if self._runtime.now() >= held.until_s:
                call.fail(self._unmeasured(account, held))
            elif held.prefixes & account.awaited:
                account.hold(call, held)
            elif call.done is not None:
                self._retried = {call: held}
                self._router.dispatch(call)
        self._retried = {}

    def _unmeasured(self, account: _Account, held: _Held) -> KvError:
        ledgers = [account.ledgers[each] for each in sorted(held.prefixes) if each in account.ledgers]
        reasons = "; ".join(f"quota {each.name}: {each.problem or 'it is being counted'}" for each in ledgers)
        return Unavailable(
            f"the use of a quota is not known yet, so nothing was written: {reasons}", retry_after=1
        )

    # ---- groups of Redis commands ------------------------------------------------------------------

    def decide_step(self, replica: Replica, group: object, growth: Growth, is_move: bool) -> Verdict:
        """Decides on one step of a group of Redis commands that commit together. Call `end_group`
        afterwards."""
        if not growth:
            return _ADMIT
        account, since = self._account_of(replica), self._survey_count
        for ledger in (self._ledger(account, prefix) for prefix in growth):
            if ledger.survey is not None and self._runtime.now() - ledger.surveyed_at_s < RECENT_S:
                since = min(since, ledger.survey.number - 1)
        return self._decide(account, group, [growth], since, is_move)

    def end_group(self, replica: Replica, group: object) -> None:
        """Releases the group's charges. Call it once the group's op is applied, or can no longer be applied
        in this term."""
        if replica in self._accounts:
            self._release(self._accounts[replica], group)

    # ---- decisions -------------------------------------------------------------------------------

    def _decide(
        self, account: _Account, holder: object, growths: Sequence[Growth], since: int, is_move: bool = False
    ) -> Verdict:
        """Decides on a write whose ops add `growths`, and charges the admitted ops to `holder`."""
        machine = account.replica.machine
        ledgers = {prefix: self._ledger(account, prefix) for growth in growths for prefix in growth}
        # Wait until the entries of earlier terms are applied, since their growth is not counted before. Also
        # wait behind held writes under the same quotas.
        if machine.applied_term != account.term or not account.awaited.isdisjoint(ledgers):
            return _WAIT
        used: dict[bytes, Use] = {}
        for prefix, ledger in ledgers.items():
            if (own := machine.use_of(prefix)) is None or ledger.survey is None:
                self._survey(account, prefix, ledger)
                return _WAIT
            used[prefix] = own
        wanted = dict.fromkeys(ledgers, NOTHING)
        refusals: list[Refuse | None] = []
        for growth in growths:
            refusal = None
            for prefix, use in growth.items():
                refusal = ledgers[prefix].refusal(used[prefix] + wanted[prefix], use, is_move)
                if refusal is not None:
                    if ledgers[prefix].is_fresh(since):
                        break
                    self._survey(account, prefix, ledgers[prefix])
                    return _WAIT
            else:
                wanted |= {prefix: wanted[prefix] + use for prefix, use in growth.items()}
            refusals.append(refusal)
        for prefix, ledger in ledgers.items():
            if not ledger.is_within(0.5, wanted[prefix]):
                self._survey(account, prefix, ledger)
        if not all(
            ledgers[each].may_admit(used[each], use, since, is_move) for each, use in wanted.items() if use
        ):
            return _WAIT
        for prefix, use in wanted.items():
            ledgers[prefix].admitted += use
            account.charges.setdefault(holder, []).append((ledgers[prefix], use))
        self.refusal_counts.update(refusal.quota for refusal in refusals if refusal is not None)
        return Verdict(Outcome.REFUSE, refusals) if any(refusals) else _ADMIT

    def _release(self, account: _Account, holder: object) -> None:
        account.failed.pop(holder, None)
        for ledger, use in account.charges.pop(holder, ()):
            ledger.applied += use
            self._retry_soon(account)

    def _account_of(self, replica: Replica) -> _Account:
        account = self._accounts.get(replica)
        if account is None or account.term != replica.led_term:
            if account is not None:
                self._retry_soon(account)
            account = self._accounts[replica] = _Account(replica)
        return account

    def _is_current(self, account: _Account) -> bool:
        return (
            bool(self.prefixes)
            and self._router.hosts(account.replica)
            and account.replica.led_term == account.term
        )

    def _ledger(self, account: _Account, prefix: bytes) -> QuotaLedger:
        name, quota = self.quotas[prefix]
        if prefix not in account.ledgers:
            is_tagged = hash_tag(prefix) != prefix
            share = 1 if is_tagged else 0.5 ** self._router.shard_map.bits_of(account.replica.shard)
            account.ledgers[prefix] = QuotaLedger(name, quota, share)
        ledger = account.ledgers[prefix]
        ledger.name, ledger.quota = name, quota
        return ledger

    # ---- surveys ---------------------------------------------------------------------------------

    def _survey(self, account: _Account, prefix: bytes, ledger: QuotaLedger) -> None:
        if not ledger.is_alone and not ledger.is_surveying:
            ledger.is_surveying = True
            run_job(self._runtime, self._run_survey, account, prefix, ledger)

    async def _run_survey(self, account: _Account, prefix: bytes, ledger: QuotaLedger) -> None:
        # Space the surveys out. Even a sleep of 0 lets the decision that asked for this survey finish before
        # the ledger changes.
        await sleep(self._runtime, max(0.0, ledger.surveyed_at_s + SURVEY_PAUSE_S - self._runtime.now()))
        number = self._survey_count = self._survey_count + 1
        applied, deadline = ledger.applied, self._runtime.now() + SURVEY_S

        async def ask(shard: ShardId, _: object) -> Use:
            if shard == account.replica.shard:
                return NOTHING
            [use] = (await self._router.read(shard, QuotaUse([prefix]), "linearizable", deadline)).value
            if use is None:
                raise Unavailable(f"shard {shard} is still counting")
            return use

        try:
            others = await ask_shards(self._router, self._router.shards(), ask)
            ledger.survey, ledger.problem = UseSurvey(number, sum(others.values(), NOTHING), applied), ""
            ledger.surveyed_at_s = self._runtime.now()
        except KvError as error:
            ledger.problem = error.detail
            await sleep(self._runtime, RECENT_S)
        ledger.is_surveying = False
        self._retry_soon(account)


def _holds_keys(replica: Replica) -> bool:
    return replica.shard != META_SHARD and replica.machine.seal is None


def _identity_of(op: Packed) -> TxnIdentity | None:
    packed: Any = Prepare(*op[1:]).identity if op[0] == PREPARE else None
    return None if packed is None else TxnIdentity(*packed)


def _repeats_a_vote(replica: Replica, op: Packed) -> bool:
    """Whether the op repeats a prepare that the shard has already voted on. It must get the same vote,
    whatever the quota says now."""
    if op[0] == PREPARE and Prepare(*op[1:]).txid in replica.machine.intents.pending:
        return True
    identity = _identity_of(op)
    if identity is None:
        return False
    return replica.machine.first_result(RequestIdentity(identity.session, identity.sequence)) is not None


def _awaits_a_try(replica: Replica, op: Packed) -> bool:
    """Whether the op prepares the retry of a transaction whose earlier attempt may still commit."""
    identity = _identity_of(op)
    return identity is not None and replica.machine.intents.is_in_progress(identity)
