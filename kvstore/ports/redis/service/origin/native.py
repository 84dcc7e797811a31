"""Runs Redis commands on database 16, the *native* one, whose keys are those that the HTTP API serves.

This checks the caller's grants, and sends each command to the shard of its keys. The leader runs it there
like any other command, so it is atomic and happens once. If its keys have several hash tags, a DEL is split
up by key, and an MGET or EXISTS reads them as a transaction (`native_reads.py`).
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

import msgspec

from kvstore.base.runtime.promises import Promise, gather, spawn
from kvstore.base.runtime.turns import detach
from kvstore.errors import Denied, KvError, OutcomeUnknown, ReadOnly, TooLarge, Unavailable
from kvstore.placement import hash_tag
from kvstore.ports.redis.engine import native
from kvstore.ports.redis.engine.replies import CommandError, encode
from kvstore.ports.redis.engine.table import Arguments, lookup
from kvstore.ports.redis.service.error_replies import ABORTED, error_reply, outcome_of, reply_for
from kvstore.ports.redis.service.origin.native_reads import NativeReads
from kvstore.ports.redis.service.origin.native_scans import NativeScans
from kvstore.ports.redis.service.origin.sender import EndWait, Sender
from kvstore.ports.redis.service.wire import COMMANDS_MAX, CommandOrMulti, Multi, Pipeline
from kvstore.reserved import GATEWAY_TOKENS
from kvstore.service.audit import token_act
from kvstore.service.context import Context
from kvstore.service.service import Service
from kvstore.types import ShardId

_BY_KEY: Final = {"mget": b"get", "del": b"del", "unlink": b"del", "exists": b"exists", "touch": b"exists"}
_DELETES: Final = ("del", "unlink", "getdel")
_CROSS_SLOT: Final = error_reply(native.CROSS_SLOT)
_ONE: Final = encode(1, 2)


class _Part(msgspec.Struct):
    """A command that runs in one shard: a whole command, or one key's share of an MGET, DEL or EXISTS."""

    command: CommandOrMulti
    keys: Arguments
    reply: bytes = b""


class _Plan(msgspec.Struct):
    parts: list[_Part]
    by_key: bytes | None = None
    """If the command was split by key, the name of the command that each part runs, such as GET for MGET."""
    refusal: bytes | None = None

    @property
    def reads_together(self) -> bytes | None:
        """`by_key`, if the command reads keys of several hash tags."""
        return self.by_key if self.by_key in (b"get", b"exists") else None


class NativeSender:
    def __init__(self, shared: Service, sender: Sender) -> None:
        backend = self._backend = shared.backend
        self._guard = backend.guard
        self._router = backend.router
        self._sender = sender
        self._scans = NativeScans(backend)
        self._reads = NativeReads(backend.guard, shared.txns)
        self._routing_keys: dict[ShardId, bytes] = {}
        """One key of each shard. Routing all pipelines for a shard by the same key lets them travel in one
        request."""
        limits = backend.limits
        self._parts_max = max(1, min(limits.answer_bytes_max // limits.value_bytes_max, COMMANDS_MAX))
        """At most this many commands are sent at once, as each may return a value of the largest size."""

    def run(self, context: Context, pipeline: Pipeline, done: Callable[[list[bytes]], None]) -> EndWait:
        """Like `Redis.run`, for a pipeline in database 16, whose keys are those of the HTTP API."""
        is_cancelled = False

        async def answer() -> None:
            replies = await self._run(context, pipeline)
            if not is_cancelled:
                done(replies)

        def cancel(wants_reply: bool = False, /) -> None:
            nonlocal is_cancelled
            is_cancelled |= not wants_reply

        detach(answer())
        return cancel

    async def _run(self, context: Context, pipeline: Pipeline) -> list[bytes]:
        plans: list[_Plan] = []
        key_count = 0
        for command in pipeline.commands:
            if not isinstance(command, Multi) and command[0].lower() in self._scans.COMMANDS:
                if plans:
                    break
                return [await self._scan(context, command, pipeline.protocol)]
            plan = self._plan(context, command)
            key_count += sum(len(part.keys) or 1 for part in plan.parts)
            keys_max = self._backend.limits.txn_ops_max if plan.reads_together else self._parts_max
            if plans and (key_count > keys_max or plan.reads_together != plans[0].reads_together):
                break
            plans.append(plan)
        if plans and plans[0].reads_together:
            return await self._read_together(context, pipeline, plans)
        await self._run_in_rounds(context, pipeline, [part for plan in plans for part in plan.parts])
        return [_joined(plan, self._backend.config.redis.reply_bytes_max) for plan in plans]

    async def _run_in_rounds(self, context: Context, pipeline: Pipeline, parts: list[_Part]) -> None:
        # This loops more than once only for a single command, such as DEL, that was split into many keys.
        bytes_max, byte_count = self._backend.config.redis.reply_bytes_max, 0
        for at in range(0, len(parts), self._parts_max):
            some = parts[at : at + self._parts_max]
            await self._run_parts(context, pipeline, some)
            for part in some:
                for key in part.keys:
                    if key.startswith(GATEWAY_TOKENS):
                        self._audit_tokens(context, part)
                        break
            byte_count += sum(len(part.reply) for part in some)
            if byte_count > bytes_max or any(part.reply.startswith(b"-") for part in some):
                break

    async def _read_together(self, context: Context, pipeline: Pipeline, plans: list[_Plan]) -> list[bytes]:
        """Answers a run of MGETs, or of EXISTS, from one state of all their keys. If that fails, it answers
        only the first. A site that refuses transactions, such as a standby, answers key by key."""
        parts = [part for plan in plans for part in plan.parts]
        bytes_max = self._backend.config.redis.reply_bytes_max
        read = self._get_together if plans[0].by_key == b"get" else self._find_together
        try:
            await read(context, pipeline, parts)
        except KvError as error:
            if len(plans) == 1 or not isinstance(error, TooLarge):
                return [_refusal(error)]
        else:
            is_whole = all(part.reply and not part.reply.startswith(b"-") for part in parts)
            if len(plans) == 1 or (is_whole and sum(len(part.reply) for part in parts) <= bytes_max):
                return [_joined(plan, bytes_max) for plan in plans]
        return await self._read_together(context, pipeline, plans[:1])

    async def _get_together(self, context: Context, pipeline: Pipeline, parts: list[_Part]) -> None:
        try:
            values = await self._reads.values(context, [part.keys[0] for part in parts])
        except ReadOnly:
            await self._run_in_rounds(context, pipeline, parts)
            return
        replies = {key: encode(value, pipeline.protocol) for key, value in values.items()}
        for part in parts:
            part.reply = replies[part.keys[0]]

    async def _find_together(self, context: Context, pipeline: Pipeline, parts: list[_Part]) -> None:
        """Looks for each key alone, which reads no value, and then has a transaction confirm the result."""
        self._reads.check_count({part.keys[0] for part in parts})
        await self._run_in_rounds(context, pipeline, parts)
        if any(part.reply.startswith(b"-") for part in parts):
            return
        with suppress(ReadOnly):
            seen = {part.keys[0]: part.reply == _ONE for part in parts}
            exists = await self._reads.confirmed(context, seen)
            for part in parts:
                part.reply = encode(int(exists[part.keys[0]]), 2)

    def _audit_tokens(self, context: Context, part: _Part) -> None:
        command = part.command
        if isinstance(command, Multi) and part.reply.startswith(ABORTED):
            return
        for words in command.commands if isinstance(command, Multi) else [command]:
            if isinstance(words, list):
                spec = lookup(words)
                for at, key in enumerate(spec.keys(words)):
                    if key.startswith(GATEWAY_TOKENS) and native.writes_key(spec, at):
                        is_delete = spec.name in _DELETES or (spec.name.startswith("rename") and at == 0)
                        token_act(self._backend, context, key, is_delete).end(outcome_of(part.reply))

    async def _scan(self, context: Context, words: Arguments, protocol: int) -> bytes:
        try:
            lookup(words)
            return await self._scans.run(context, words, protocol)
        except (CommandError, KvError) as error:
            return _refusal(error)

    # ---- checks ----------------------------------------------------------------------------------

    def _plan(self, context: Context, command: CommandOrMulti) -> _Plan:
        try:
            keys = self._checked_keys(context, command)
        except (CommandError, KvError) as error:
            return _Plan([], refusal=_refusal(error))
        by_key = None if isinstance(command, Multi) else _BY_KEY.get(command[0].lower().decode())
        if by_key == b"del" or (by_key and len(set(map(hash_tag, keys))) > 1):
            return _Plan([_Part([by_key, key], [key]) for key in keys], by_key)
        return _Plan([_Part(command, keys)])

    def _checked_keys(self, context: Context, command: CommandOrMulti) -> Arguments:
        """Checks grants and limits, and returns the command's keys. One failure refuses a whole MULTI."""
        is_multi = isinstance(command, Multi)
        keys = [watch.key for watch in command.watches] if isinstance(command, Multi) else []
        inner = command.commands if isinstance(command, Multi) else [command]
        self._guard.check_count("the MULTI", "batch_ops_max", len(keys) + len(inner), "commands and watches")
        for key in keys:
            self._check_key(context, key, writes=False, reads=True)
        for words in inner:
            if isinstance(words, bytes):
                continue
            spec = lookup(words)
            if not native.runs_in_a_shard(spec):
                raise CommandError(
                    f"ERR '{spec.name}' is not allowed in {'a MULTI of ' * is_multi}database "
                    "16, which holds the store's ordinary keys"
                )
            own = spec.keys(words)
            keys += own
            self._guard.check_count(
                "the MULTI" if is_multi else "the command", "batch_ops_max", len(keys), "keys"
            )
            reads = native.reveals(spec, words)
            for at, key in enumerate(own):
                self._check_key(context, key, native.writes_key(spec, at), reads)
        return keys

    def _check_key(self, context: Context, key: bytes, writes: bool, reads: bool) -> None:
        self._guard.check_key(key)
        if writes:
            self._guard.check_writable(key)
            context.caller.write(key, reads=reads)
        else:
            self._guard.check_readable(key)
            context.caller.read(key)

    # ---- shards ----------------------------------------------------------------------------------

    async def _run_parts(self, context: Context, pipeline: Pipeline, parts: list[_Part]) -> None:
        """Sends each part to its keys' shard and sets its `reply`. Shards run in parallel, each in order."""
        by_shard: dict[ShardId, list[_Part]] = {}
        for part in parts:
            keys = part.keys or [b"-"]
            shard, *others = set(map(self._router.shard_of, keys))
            if others:
                part.reply = _CROSS_SLOT
            else:
                self._routing_keys.setdefault(shard, keys[0])
                by_shard.setdefault(shard, []).append(part)
        await gather([spawn(self._run_in(context, pipeline, *each)) for each in by_shard.items()])

    async def _run_in(self, context: Context, pipeline: Pipeline, shard: ShardId, parts: list[_Part]) -> None:
        while parts:
            answer: Promise[list[bytes]] = Promise()
            commands = [part.command for part in parts]
            self._sender.run(
                Pipeline(
                    pipeline.database,
                    pipeline.protocol,
                    commands,
                    may_publish=pipeline.may_publish,
                    routing_key=self._routing_keys[shard],
                ),
                context.deadline,
                answer.resolve,
            )
            for part, reply in zip(parts, await answer, strict=False):
                part.reply = b"" if reply == _CROSS_SLOT else reply
            parts = [part for part in parts if not part.reply]
            if self._backend.runtime.now() >= context.deadline:
                for part in parts:
                    part.reply = reply_for(Unavailable("the command did not run before its deadline"))
                return
            if parts and self._router.shard_map.is_sealed(shard):
                # The shard has split, and one new shard refused keys of the other. Route the commands again.
                await self._run_parts(context, pipeline, parts)
                return


def _joined(plan: _Plan, bytes_max: int) -> bytes:
    """Combines the per-key replies of a split command, such as MGET. An empty reply means "not run"."""
    replies = [part.reply for part in plan.parts]
    if plan.by_key is None:
        return plan.refusal or replies[0]
    errors = [reply for reply in replies if reply.startswith(b"-")]
    count = replies.count(_ONE)
    if errors and plan.by_key == b"del" and (count or len(set(errors)) > 1):
        detail = f"{count} keys are known to be deleted: {errors[0][1:-2].decode(errors='replace')}"
        return reply_for(OutcomeUnknown(detail))
    if errors:
        return errors[0]
    if plan.by_key != b"get" and all(replies):
        return encode(count, 2)
    if sum(map(len, replies)) > bytes_max:
        return reply_for(TooLarge(f"the reply is larger than redis.reply_bytes_max, {bytes_max} bytes"))
    return b"".join([b"*%d\r\n" % len(replies), *replies])


def _refusal(error: CommandError | KvError) -> bytes:
    if isinstance(error, Denied):
        return error_reply(
            "NOPERM this user has no permissions to access one of the keys: it needs the grant "
            f"'{error.fields['grant']}'"
        )
    return encode(error.reply, 2) if isinstance(error, CommandError) else reply_for(error)
