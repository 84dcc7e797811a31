"""The supervisor, over processes that only say which signals they get."""

import os
import select
import signal
import subprocess
import sys
import time

import pytest

from kvstore.files import OsFiles
from kvstore.node.boot.identity import DirectoryIdentity, encode_identity
from kvstore.node.cores.directories import directory_of
from kvstore.wire.boot_messages import EMPTY, MEMBER, REMOVED

PROGRAM = """
import os, signal, sys, time
from kvstore.base.config import parse_config
from kvstore.server import supervisor

def compute(node):
    until = time.monotonic() + 2 * supervisor.FROZEN_S_MAX
    while time.monotonic() < until:
        pass
    os.write(1, f"{node} SIGWINCH\\n".encode())

def run_node(config, node, data, ping_watchdog):
    exits = {signal.SIGHUP: None, signal.SIGTERM: None, signal.SIGUSR1: 0, signal.SIGUSR2: 1}
    signal.signal(signal.SIGWINCH, lambda *_: compute(node))
    signal.signal(signal.SIGURG, lambda *_: time.sleep(600))
    signal.pthread_sigmask(signal.SIG_BLOCK, exits)
    ping_watchdog()
    os.write(1, f"{node} {os.getpid()}\\n".encode())
    while True:
        ping_watchdog()
        time.sleep(0.01)  # sigtimedwait returns garbage if it is interrupted for longer than its timeout
        if received := signal.sigtimedwait(exits, 0):
            os.write(1, f"{node} {signal.Signals(received.si_signo).name}\\n".encode())
            if exits[received.si_signo] is not None:
                return exits[received.si_signo]

supervisor.CHECK_S, supervisor.HUNG_S_MAX = 0.02, float(sys.argv[2])
supervisor.PING_S, supervisor.FROZEN_S_MAX = 0.02, float(sys.argv[4])
config = parse_config("{cluster: c, replication: 1, nodes: [{id: n1, client: 'h:1', peer: 'h:2'}]}")
supervisor.CLOSE_S = float(sys.argv[3]) - config.timeouts.stop_s
sys.exit(supervisor.Supervisor(config, "n1", sys.argv[1], run_node).run())
"""


class Machine:
    def __init__(self, data, hung_s=600, hung_in_stop_s=600, frozen_s=600):
        self.data = str(data)
        self.write(2, "n1+2", MEMBER)
        self.write(3, "n1+3", EMPTY)
        command = [sys.executable, "-c", PROGRAM, self.data, str(hung_s), str(hung_in_stop_s), str(frozen_s)]
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        self.pids = {}

    def write(self, core, node, stage):
        files, path = OsFiles(), directory_of(self.data, core)
        files.mkdirs(path)
        files.write_atomic(
            f"{path}/identity", encode_identity(DirectoryIdentity(1, "c", node, bytes(16), stage))
        )

    def said(self, count):
        return dict(self.process.stdout.readline().split() for _ in range(count))

    def starts(self, *nodes):
        said = self.said(len(nodes))
        assert said.keys() == {*nodes}
        self.pids |= {node: int(pid) for node, pid in said.items()}

    def tell(self, node, number):
        os.kill(self.pids[node], number)
        assert self.said(1) == {node: number.name}


@pytest.fixture
def machine(tmp_path, request):
    machine = Machine(tmp_path, **getattr(request, "param", {}))
    with machine.process:
        try:
            machine.starts("n1", "n1+2")
            yield machine
        finally:
            machine.process.kill()


@pytest.mark.slow
def test_processes_follow_the_directories_and_are_restarted(machine):
    for node in ("n1", "n1+2"):
        os.kill(machine.pids[node], signal.SIGKILL)
        machine.starts(node)
    machine.write(2, "n1+2", REMOVED)
    machine.tell("n1+2", signal.SIGUSR1)
    lock = OsFiles().lock(f"{directory_of(machine.data, 3)}/lock")
    machine.write(3, "n1+3", MEMBER)
    machine.write(2, "n1+4", MEMBER)
    machine.starts("n1+4")
    machine.tell("n1", signal.SIGHUP)
    lock.release()
    machine.starts("n1+3")

    for sent, got in ((signal.SIGHUP, "SIGHUP"), (signal.SIGINT, "SIGTERM"), (signal.SIGTERM, "SIGUSR1")):
        machine.process.send_signal(sent)
        assert machine.said(3) == dict.fromkeys(("n1", "n1+3", "n1+4"), got)
    assert machine.process.wait() == 0


def test_not_even_a_frozen_child_outlives_the_supervisor(machine):
    os.kill(machine.pids["n1+2"], signal.SIGSTOP)
    machine.process.kill()
    assert select.select([machine.process.stdout], [], [], 60)[0]
    assert machine.process.stdout.read() == "", "the pipe ends with its last writer"


@pytest.mark.slow
@pytest.mark.parametrize("machine", [{"hung_s": 3}], indirect=True)
def test_a_child_that_hangs_is_replaced(machine):
    os.kill(machine.pids["n1+2"], signal.SIGSTOP)
    machine.starts("n1+2")


@pytest.mark.slow
@pytest.mark.parametrize("machine", [{"hung_in_stop_s": 1}], indirect=True)
def test_children_that_hang_do_not_hold_up_a_stop(machine):
    for pid in machine.pids.values():
        os.kill(pid, signal.SIGSTOP)
    machine.process.terminate()
    assert machine.process.wait() == 1


@pytest.mark.slow
def test_the_removal_of_the_main_node_stops_the_machine(machine):
    machine.write(1, "n1", REMOVED)
    machine.tell("n1", signal.SIGUSR1)
    assert machine.said(1) == {"n1+2": "SIGTERM"}
    machine.tell("n1+2", signal.SIGUSR1)
    assert machine.process.wait() == 0


@pytest.mark.slow
def test_the_supervisor_fails_once_all_nodes_have_failed(machine):
    machine.tell("n1", signal.SIGUSR2)
    machine.starts("n1")
    machine.tell("n1+2", signal.SIGUSR2)
    assert machine.said(1) == {"n1": "SIGTERM"}
    machine.tell("n1", signal.SIGUSR1)
    assert machine.process.wait() == 1


@pytest.mark.slow
@pytest.mark.parametrize("machine", [{"frozen_s": 1}], indirect=True)
@pytest.mark.parametrize("number", [signal.SIGSTOP, signal.SIGURG], ids=["stopped", "asleep"])
def test_a_frozen_child_is_replaced_early(machine, number):
    os.kill(machine.pids["n1+2"], number)
    machine.starts("n1+2")


@pytest.mark.slow
@pytest.mark.parametrize("machine", [{"frozen_s": 1}], indirect=True)
def test_a_busy_child_and_children_that_are_all_paused_live_on(machine):
    machine.tell("n1+2", signal.SIGWINCH)
    for pid in machine.pids.values():
        os.kill(pid, signal.SIGSTOP)
    time.sleep(2)
    for pid in machine.pids.values():
        os.kill(pid, signal.SIGCONT)
    for node in machine.pids:
        machine.tell(node, signal.SIGHUP)
