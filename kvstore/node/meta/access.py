"""Who may do what, as this node knows it: a copy of the cluster's users and roles, and who was judged by it.

The record in the meta shard is followed with all others (`follower.py`) and is on every node's disk. A token
that is not in the copy may be a moment old: before it is refused the meta shard is asked, at most ten times a
second for all who wait. Whoever the copy names needs no such question, also while this node is cut off.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from hmac import compare_digest
from typing import Final

from kvstore.access import directory as directories
from kvstore.access.caller import UNRESTRICTED, Caller, joiner_name
from kvstore.access.directory import EMPTY, OBSERVE, OFF, Directory
from kvstore.access.grants import EVERYTHING, NOTHING
from kvstore.access.tokens import claimed_user, hash_of, token_in
from kvstore.errors import AccessRefused, Denied, KvError, NotReady, Unauthenticated, Unsupported
from kvstore.node.features import ACCESS_KEY, Features
from kvstore.node.meta.audit import NO_CREDENTIALS, Refusals
from kvstore.node.meta.cluster_map import JOINING, ClusterMap
from kvstore.node.meta.records import MetaRecords
from kvstore.node.replication.calls import ReadAnswer
from kvstore.node.replication.router import Router
from kvstore.runtime.promises import Promise, sleep
from kvstore.runtime.protocols import Runtime
from kvstore.types import META_SHARD, NodeId

log = logging.getLogger(__name__)

ASK_EVERY_S: Final = 0.1
ASK_S: Final = 2.0
IN_FORCE_S: Final = 1.0
"""Every connected node knows a change within this time."""
CALLERS_MAX: Final = 20_000
"""Callers that are remembered; more than connections that a node takes."""

Credentials = tuple[str | None, str, str]
"""The Authorization header, the common name of the client's certificate, and the address."""


class Access:
    def __init__(
        self,
        router: Router,
        runtime: Runtime,
        records: MetaRecords,
        features: Features,
        cluster_map: ClusterMap,
    ) -> None:
        self.is_open = True
        """Requests need no name, and none is looked at."""
        self.callers: dict[Credentials, Caller] = {}
        """Who was judged by the present copy."""
        self.directory = EMPTY
        self.refusals = Refusals(runtime)
        self.on_change: list[Callable[[], None]] = []
        self._router = router
        self._runtime = runtime
        self._records = records
        self._features = features
        self._map = cluster_map
        self._as_of = -1
        """Revision of the meta shard that the copy shows; -1: there is no copy yet."""
        self._asked_at = -ASK_EVERY_S
        self._question: Promise[None] | None = None
        """For all who ask until it is sent."""
        cluster_map.on_change.append(self.follow)
        self.follow()

    # ---- the copy --------------------------------------------------------------------------------

    @property
    def is_known(self) -> bool:
        """Whether names are needed is known without asking. Not so early in a node's first life."""
        return self.is_open or self._as_of >= 0

    def follow(self) -> None:
        """The cluster map or the feature level has changed."""
        cluster_map = self._map
        if cluster_map.revision and cluster_map.revision >= self._as_of:
            self._take(cluster_map.access, cluster_map.revision)
        else:
            self._reopen()

    def _take(self, record: bytes, revision: int) -> None:
        was_known, before = self._as_of >= 0, self.directory
        self._as_of = revision
        self.directory = directories.decode(record) if record else EMPTY
        self._reopen()
        if was_known and self.directory == before:
            return
        if self.directory.mode != before.mode:
            self.refusals.clear(is_observed=self.directory.mode == OBSERVE)
        self.callers.clear()
        for told in self.on_change:
            told()

    def _reopen(self) -> None:
        """Before its feature level there are no users. Above it a node without a copy may not guess."""
        is_off = self._as_of >= 0 and self.directory.mode == OFF
        self.is_open = is_off or ACCESS_KEY in self._features.meta_keys

    # ---- who asks --------------------------------------------------------------------------------

    def caller(self, credentials: Credentials, *, is_final: bool = False) -> Caller | None:
        """Who that is; None: the meta shard must be asked first. `is_final`: it has been."""
        if self.is_open:
            return UNRESTRICTED
        known = self.callers.get(credentials)
        if known is not None:
            return known
        if self._as_of < 0:
            return None
        authorization, certificate_name, address = credentials
        token = token_in(authorization)
        if token is not None:
            user = self.directory.user_of(token)
        else:
            user = certificate_name if certificate_name in self.directory.users else None
        if user is None and token is not None and (node := self._joiner(token)) is not None:
            # Not remembered: it ends with a change of the node's record, not of the users.
            return Caller(joiner_name(node), NOTHING, self._refuse, address=address)
        names_somebody = token is not None or bool(certificate_name)
        if user is None and names_somebody and not is_final:
            return None
        is_observed = self.directory.mode == OBSERVE
        stranger = EVERYTHING if is_observed else NOTHING
        rights = stranger if user is None else self.directory.rights_of(user)
        found = Caller(
            user or "",
            rights,
            self._refuse,
            address=address,
            authorization=authorization,
            certificate_name=certificate_name,
            is_observed=is_observed,
        )
        if user is not None or not names_somebody:
            if len(self.callers) >= CALLERS_MAX:
                self.callers.clear()
            self.callers[credentials] = found
        return found

    def _joiner(self, token: str) -> NodeId | None:
        """The node that may join with this token."""
        shown = hash_of(token)
        for node, record in self._map.nodes.items():
            if record.state == JOINING and compare_digest(record.token_sha256, shown):
                return node
        return None

    async def introduce(self, credentials: Credentials) -> Caller:
        """`caller`, after a question to the meta shard if need be.

        Raises: NotReady, if that does not answer."""
        found = self.caller(credentials)
        if found is None:
            try:
                await self.ask()
            except KvError as error:
                if self._as_of < 0 or self.directory.mode != OBSERVE:
                    raise NotReady(
                        "this node does not know who that is, and can't ask the cluster now: "
                        f"ask another node, or again ({error})",
                        retry_after=1,
                    ) from error
            found = self.caller(credentials, is_final=True)
            assert found is not None, "the copy is here"
        return found

    def present(self, credentials: Credentials) -> Caller:
        """Who that is by what is known here, for those who can't wait or were judged before."""
        found = self.caller(credentials, is_final=True)
        return Caller("", NOTHING, self._refuse) if found is None else found

    def _refuse(self, caller: Caller, grant: str) -> None:
        """Raises: Unauthenticated, Denied; nothing while refusals are only observed."""
        if caller.name:
            self.refusals.note(caller, grant)
            if not caller.is_observed:
                raise Denied(f"{caller.name} may not do this: it needs the grant {grant!r}", grant=grant)
            return
        self.refusals.note(caller, NO_CREDENTIALS)
        if caller.is_observed:
            return
        if token_in(caller.authorization) is not None:
            raise Unauthenticated(
                f"the token of {claimed_user(caller.authorization, '')} is not known: it was removed "
                "or mistyped"
            )
        if caller.authorization is not None:
            raise Unauthenticated(
                "the Authorization header holds no token of this cluster, like 'Bearer kv_...'"
            )
        if caller.certificate_name:
            raise Unauthenticated(
                f"there is no user {caller.certificate_name!r:.80}, whom the certificate names"
            )
        raise Unauthenticated(
            "this cluster wants to know who asks: send a token as 'Authorization: Bearer kv_...'"
        )

    # ---- asking the meta shard -------------------------------------------------------------------

    def ask(self) -> Promise[None]:
        """Take over what the meta shard holds now. Fails with KvError if it does not answer."""
        if self._question is None:
            self._question = Promise()
            wait_s = self._asked_at + ASK_EVERY_S - self._runtime.now()
            if wait_s > 0:
                self._runtime.call_later(wait_s, self._send_question)
            else:
                question = self._question
                self._send_question()
                return question
        return self._question

    def _send_question(self) -> None:
        question, self._question = self._question, None
        assert question is not None, "somebody asks"
        self._asked_at = self._runtime.now()

        def answered(answer: ReadAnswer | None, error: BaseException | None) -> None:
            if answer is None:
                assert error is not None, "neither answer nor error"
                question.fail(error)
                return
            self._hear(answer)
            question.resolve(None)

        query, deadline = ("get", ACCESS_KEY, None), self._asked_at + ASK_S
        self._router.read_then(META_SHARD, query, "linearizable", deadline, answered)

    def _hear(self, answer: ReadAnswer) -> None:
        value, revision = (b"", 0) if answer.value is None else answer.value[:2]
        if revision > self._as_of:
            self._take(value, revision)

    # ---- changes ---------------------------------------------------------------------------------

    async def change(self, how: Callable[[Directory], Directory], deadline: float) -> Directory:
        """Replace what the cluster has by what `how` makes of it, which may be called more than once.

        Raises: what `how` raises; Unsupported, at an earlier feature level; KvError, if the shard does not
            answer."""
        self.check_level()
        made = EMPTY

        def wanted(held: bytes | None) -> bytes | None:
            nonlocal made
            before = EMPTY if held is None else directories.decode(held)
            made = how(before)
            return None if made == before else directories.encode(made)

        revision = await self._records.replace(ACCESS_KEY, wanted, deadline)
        if revision > self._as_of:
            self._take(directories.encode(made), revision)
        return made

    async def until_in_force(self) -> None:
        """Wait until the other nodes judge by the last change too."""
        await sleep(self._runtime, IN_FORCE_S)

    def check_peers(self) -> None:
        """Whoever passes for a node is trusted wholly. Raises: AccessRefused, if anybody could."""
        cluster_map = self._map
        unguarded = [node for node in cluster_map.running() if not cluster_map.nodes[node].guards_peers]
        if unguarded:
            raise AccessRefused(
                f"{', '.join(unguarded)} would still take anybody from other machines for a node: "
                "give the cluster "
                "`tls: peer` without allow_plain first",
                nodes=unguarded,
            )

    def check_level(self) -> None:
        """Raises: Unsupported."""
        if ACCESS_KEY in self._features.meta_keys:
            raise Unsupported(
                "users and roles need a later feature level than the cluster's, "
                f"{self._features.level}: once all "
                "nodes are renewed, run `kvctl cluster upgrade`"
            )
