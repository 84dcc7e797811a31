"""Redis collections that are trimmed, renamed and copied while their removed items are being freed."""

from typing import Any
from unittest.mock import patch

from kvstore.ports.redis.engine import tree
from kvstore.ports.redis.engine.commands import vacuum
from kvstore.store.format.keys import HEAD
from kvstore.store.format.records import value_and_attributes
from kvstore.store.redis.space import prefix_of
from tests.sim.runs.together.site import ANSWER_S, Site
from tests.sim.runs.together.work import Copying
from tests.sim.world.redis_link import ErrorReply, Link
from tests.sim.world.threads import Future, sleep

DATABASE = 7
MEMBERS = [f"{number:03}" * 200 for number in range(36)]
FREEING_S = 30
READ = [("LRANGE", "l", 0, -1), ("ZRANGE", "z", 0, -1), ("ZMSCORE", "z", *MEMBERS)]
TRIM = "redis.call('LTRIM', 'l', 0, ARGV[1] - 1) redis.call('ZREMRANGEBYRANK', 'z', ARGV[1], -1)"


class Trimming(Copying):
    """A list and a sorted set always have the same first few `MEMBERS`, so removed ones keep coming back."""

    begins = (0.1, 0.25)
    _backup = None

    def run(self) -> None:
        site, rng = self.site, self.rng
        site.cleanup.enter_context(patch.object(tree, "FREED_WORK_MAX", -1000))
        site.cleanup.enter_context(patch.object(vacuum, "WORK_MAX", 4))
        site.program.spawn(self._back_up)
        while site.goes_on(rng.choice((0.0, 0.05, 0.5, 3.0))):
            steps = [*_refill(len(MEMBERS)), ("EVAL", TRIM, 0, rng.randint(1, 9))]
            key = rng.choice("lz")
            moves = [(rng.choice(("RENAME", "COPY")), key, "moved"), ("RENAME", "moved", key)]
            for commands in (steps, rng.choice(([], moves, _refill(rng.randint(10, 20))))):
                self._check("the store", site, *commands)
            self.cluster.count("trims")
            site.goes_on(rng.uniform(0, 0.3))
            self._check("the store", site)
            if site.standby is not None:
                self._check("the standby", site.standby)

    def _back_up(self) -> None:
        if self.site.goes_on(self.rng.uniform(1, 15)):
            command = self.site.kvctl("backup", "create", directory := self.site.directory() / "backup")
            if self.site.wait_for(command.ended.is_set) and not command.exit_code:
                self._backup = directory
            command.kill()

    def is_active(self) -> bool:
        return self._has_changed(self.cluster.counts.get("trims", 0))

    def finish(self) -> None:
        self._check_freed("the store", self.site)
        if self._backup is not None:
            restore = (copy := self._found()).kvctl("backup", "restore", self._backup)
            restore.ended.wait()
            self._check_exit(restore)
            self._check_freed("a backup", copy)

    def _check_freed(self, name: str, site: Site) -> None:
        start = HEAD + prefix_of(DATABASE)
        for _ in range(FREEING_S):
            sleep(1.0)
            if (count := self._check(name, site)) is not None:
                machines = (each.machine for each in site.leaders() if each.machine.seal is None)
                stored = b"".join(
                    value_and_attributes(head, each.engine)[0]
                    for each in machines
                    for _, head in each.engine.scan(start, start + b"~")
                )
                if not any(member.encode() in stored for member in MEMBERS[count:]):
                    return
        self.harm.fail(f"{name} does not free its removed items")

    def _check(self, name: str, site: Site, *commands: Any) -> int | None:
        """Runs the commands and reads both keys, all in one MULTI. Returns their size, if it is answered."""
        if (process := site.cluster.processes.get(site.some_node())) is None:
            return None
        sent, replies, answer = [("SELECT", DATABASE), ("MULTI",), *commands, *READ, ("EXEC",)], [], Future()

        def on_reply(reply: Any) -> None:
            replies.append(reply)
            if len(replies) == len(sent):
                answer.settle(reply)

        link = Link(process, self.rng, on_reply)
        link.send(*sent)
        reply = answer.result() if answer.ended.wait(ANSWER_S) else None
        link.close()
        if "internal error" in str(reply):
            self.harm.fail(f"{name} has freed what is in use: {reply!s:.200}")
        if reply is None or isinstance(reply, ErrorReply):
            return None
        listed, ranked, scores = reply[-3:]
        scored = [member for member, score in zip(MEMBERS, scores, strict=True) if score]
        if not listed == ranked == scored == MEMBERS[: len(listed)]:
            self.harm.fail(f"{name} has freed what is in use: {len(listed)}, {len(ranked)}, {scores}")
        return len(listed)


def _refill(count: int) -> list[tuple[Any, ...]]:
    return [
        ("LPUSH", "l", *reversed(MEMBERS[:count])),
        ("ZADD", "z", *(word for member in MEMBERS[:count] for word in (1, member))),
        ("EVAL", TRIM, 0, count),
    ]
