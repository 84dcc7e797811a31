"""The programs that several tests use."""

import json

from tests.programs import installed
from tests.programs.running import Program, output_of


class Etcdctl:
    def __init__(self, addresses):
        self._command = ["etcdctl", f"--endpoints={','.join(addresses)}", "--command-timeout=60s"]
        self._command.append("--dial-timeout=60s")

    def __call__(self, *arguments, given=""):
        """The words that the command prints."""
        return output_of(*self._command, *arguments, given=given).split()

    def json(self, *arguments):
        return json.loads(output_of(*self._command, "-w", "json", *arguments))

    def start(self, *arguments):
        return Program([*self._command, *arguments])

    def watch(self, prefix):
        """Starts a watch that gets every change from now on."""
        return self.start("watch", "--prefix", prefix, f"--rev={self.revision() + 1}")

    def revision(self):
        return self.json("get", "any")["header"]["revision"]

    def keys(self, prefix):
        return self("get", "--prefix", prefix, "--keys-only")


class Recipes(Program):
    """Go's Mutex, Election and STM: see `recipes.go`."""

    def __init__(self, addresses):
        super().__init__([installed.recipes(), *addresses])

    def go_on(self):
        """Wait until every worker has finished some more rounds."""
        self._tell("work")

    def rest(self):
        """Wait until no worker is in a round. They keep their sessions, and rest until `go_on`."""
        self._tell("rest")

    def _tell(self, line):
        print(line, file=self.process.stdin, flush=True)
        assert self.lines(1) == ["ok"]
