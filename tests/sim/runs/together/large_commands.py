"""Redis commands that are staged in several entries. No reader, backup or standby may have a part of one."""

from itertools import count
from typing import Any
from unittest.mock import patch

from kvstore.store.format import keys
from tests.sim.runs.together.site import Site
from tests.sim.runs.together.work import Copying
from tests.sim.world.kvctl import endpoints
from tests.sim.world.large_commands import small_parts
from tests.sim.world.threads import sleep

NAMES = [f"whole{number}" for number in range(24)]
REPLACE = """
local old = redis.call('MGET', unpack(KEYS))
for _, key in ipairs(KEYS) do redis.call('SET', key, string.rep(ARGV[1], 50)) end
return old"""
BACKUPS_KEPT = 2


class LargeCommands(Copying):
    """Each command gives all keys one new value, and returns the old ones. The part makes its own copies, so
    that they are taken while it writes."""

    begins = (0.1, 0.25)

    def run(self) -> None:
        site = self.site
        site.cleanup.enter_context(small_parts())
        site.cleanup.enter_context(patch("kvstore.store.standby.apply.RECORDS_MAX", len(NAMES) // 2))
        self._standby, self._backups = self._found(), []
        self._standby.is_standby = True
        for work in (self._read, self._back_up, self._mirror):
            site.program.spawn(work)
        replaced = set()
        for number in count():
            old = self._ask("a reply", site, "EVAL", REPLACE, len(NAMES), *NAMES, new := f"{number:06}")
            if old is not None:
                self.cluster.count("large commands")
                if old == new or old in replaced:
                    self.harm.fail(f"a large command is lost or ran twice: {new} has replaced {old!r}")
                replaced.add(old)
            if not site.goes_on(self.rng.choice((0.0, 0.0, 2.0))):
                return

    def _read(self) -> None:
        while self.site.goes_on(self.rng.uniform(0, 0.5)):
            self._ask("a reader", self.site, "MGET", *NAMES)
            self._ask("the standby", self._standby, "MGET", *NAMES)

    def _back_up(self) -> None:
        while self.site.goes_on(self.rng.uniform(1, 15)):
            command = self.site.kvctl("backup", "create", directory := self.site.directory() / "backup")
            if self.site.wait_for(command.ended.is_set) and not command.exit_code:
                self._backups.append(directory)
            command.kill()

    def _mirror(self) -> None:
        while self.site.goes_on(0.5):
            command = self.site.kvctl("mirror", "--recopy", "--to", endpoints(self._standby.cluster))
            self.site.wait_for(command.ended.is_set)
            command.kill()

    def is_active(self) -> bool:
        return self._has_changed(self.cluster.counts.get("large commands", 0))

    def finish(self) -> None:
        if any(each.machine.engine.get(keys.STAGING) for each in self.site.leaders()):
            self.harm.fail("the parts of a large command stay staged")
        self._check("the store", self.site)
        for directory in self._backups[-BACKUPS_KEPT:]:
            restore = (copy := self._found()).kvctl("backup", "restore", directory)
            restore.ended.wait()
            self._check_exit(restore)
            self._check("a backup", copy)

    def _check(self, name: str, site: Site) -> None:
        while self._ask(name, site, "MGET", *NAMES) is None:
            sleep(0.5)

    def _ask(self, name: str, site: Site, *words: Any) -> str | None:
        """Returns the number that all values of the reply must have, or None without such a reply."""
        if (values := site.redis(self.rng, *words)) is None:
            return None
        if len(set(values)) > 1:
            self.harm.fail(f"{name} has a part of a large command: {[each and each[:6] for each in values]}")
        return (values[0] or "")[:6]
