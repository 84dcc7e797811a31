"""A process that imports the node's code once, and forks nodes on request.

Imports are most of the time that a node takes to start. The server kills its nodes when its input ends, so
none outlives the tests, however they end. Requests and answers are lines of JSON.
"""

import json
import multiprocessing
import os
import subprocess
import sys
from contextlib import suppress
from importlib import import_module
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

from kvstore.base.children import command_for
from kvstore.server import background


class ForkServer:
    """Starts the fork server and sends it requests. Nodes keep their files below `directory`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._log = directory / "fork_server.log"
        # Drop the KVSTORE_ variables: they configure the user's own cluster, not these test nodes.
        variables = {name: value for name, value in os.environ.items() if not name.startswith("KVSTORE_")}
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                command_for(__name__),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                env=variables,
                start_new_session=True,  # Ctrl-C must not end the server before its nodes
            )

    def start(self, arguments: list[str], log: Path) -> int:
        """Start `kvstored` with these arguments, and return its pid."""
        return self._ask("start", arguments, str(log))

    def is_alive(self, pid: int) -> bool:
        return bool(self._ask("is_alive", pid))

    def kill(self, pid: int) -> None:
        """Kill the node, and wait until it has ended."""
        self._ask("kill", pid)

    def close(self) -> None:
        # Ask the server to exit. Closing its stdin is not enough if a test has forked a child that holds it
        # open.
        self._process.communicate(b'["exit"]\n')

    def _ask(self, *request: Any) -> int:
        requests, answers = self._process.stdin, self._process.stdout
        assert requests is not None
        assert answers is not None
        with suppress(BrokenPipeError):
            os.write(requests.fileno(), json.dumps(request).encode() + b"\n")
        if not (answer := answers.readline()):
            raise RuntimeError(f"the process that starts nodes has ended:\n{self._log.read_text()}")
        return int(answer)


def serve() -> None:
    for module in ("kvstore.server.main", "kvstore.server.process", "ctypes"):
        import_module(module)
    nodes: dict[int, BaseProcess] = {}
    try:
        for line in sys.stdin:
            match json.loads(line):
                case ["start", arguments, log]:
                    node = multiprocessing.get_context("fork").Process(
                        target=_run_node, args=(arguments, log)
                    )
                    node.start()
                    answer = node.pid or 0
                    nodes[answer] = node
                case ["is_alive", pid]:
                    answer = nodes[pid].is_alive()
                case ["kill", pid]:
                    _kill(nodes.pop(pid))
                    answer = 0
                case _:
                    return
            os.write(sys.stdout.fileno(), b"%d\n" % answer)
    finally:
        for each in nodes.values():
            _kill(each)


def _run_node(arguments: list[str], log: str) -> None:
    from kvstore.server.main import main

    if sys.platform == "linux":
        background.die_with_parent()
    with open(log, "ab") as sink:
        os.dup2(sink.fileno(), sys.stdout.fileno())
        os.dup2(sink.fileno(), sys.stderr.fileno())
    main(arguments)


def _kill(node: BaseProcess) -> None:
    node.kill()
    node.join()


if __name__ == "__main__":
    serve()
