"""Child commands of kvctl: signals reach all their processes, and no process is left behind."""

import os
import signal
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from kvstore.cli.failures import Failure
from kvstore.cli.processes.child import Exit, run, run_while_held
from tests.support.processes import Work, is_alive, state, until

ROOT = Path(__file__).parents[4]


def send(number: int) -> None:
    os.kill(os.getpid(), number)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
def test_a_signal_reaches_what_the_command_has_started(work: Work, number: int) -> None:
    work.then(lambda: send(number))
    assert run(["sh", "-c", f"{work.script}; echo more"], {}) == Exit(128 + number, [number])
    assert not is_alive(work.process())


def test_what_ignores_sigterm_is_killed_when_its_command_has_ended(work: Work) -> None:
    work.then(lambda: send(signal.SIGTERM))
    script = f"trap 'exit 7' TERM; (trap '' TERM; {work.script}) & wait"
    assert run(["sh", "-c", script], {}, grace_s=0.05).code == 7
    assert not is_alive(work.process())


def test_a_command_that_ignores_sigterm_is_killed_after_its_grace(work: Work) -> None:
    work.then(lambda: send(signal.SIGTERM))
    assert run(["sh", "-c", f"trap '' TERM; {work.script}"], {}, grace_s=0.05).code == 137
    assert not is_alive(work.process())


def test_a_command_that_catches_sigterm_has_the_time_it_needs(work: Work) -> None:
    work.then(lambda: send(signal.SIGTERM))
    script = f"trap 'sleep 0.1; exit 7' TERM; {work.script} & wait"
    assert run(["sh", "-c", script], {}, grace_s=0.01).code == 7


def test_what_a_command_leaves_behind_on_purpose_goes_on(work: Work) -> None:
    assert run(["sh", "-c", f"{work.script} & exit 3"], {}) == Exit(3, [])
    assert is_alive(work.process())


def test_a_loss_ends_all_of_it(work: Work) -> None:
    lost = threading.Event()
    work.then(lost.set)
    with pytest.raises(Failure, match="lock x was lost"):
        run_while_held(["sh", "-c", f"{work.script}; echo more"], {}, lost, 5.0, "lock x")
    assert not is_alive(work.process())


def test_what_was_ignored_before_stays_ignored() -> None:
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        assert run(["sh", "-c", f"kill -HUP {os.getpid()}; exit 3"], {}) == Exit(3, [])
    finally:
        signal.signal(signal.SIGHUP, before)


HOLD = """
import sys, threading
from kvstore.cli.processes.child import run_while_held

class Lost(threading.Event):
    def wait(self, timeout=None):
        print("held", flush=True)
        return super().wait(timeout)

sys.exit(run_while_held(["sh", "-c", sys.argv[1]], {}, Lost(), 0.1, "x"))
"""


@pytest.mark.slow
def test_all_of_it_ends_even_if_we_are_killed(work: Work) -> None:
    command = [sys.executable, "-c", HOLD, f"{work.script}; echo more"]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE) as ours:
        assert ours.stdout is not None
        process = work.process()
        assert ours.stdout.readline() == b"held\n"
        ours.kill()
    until(lambda: not is_alive(process))


SHELL = f"""
import os, signal, subprocess, sys
# The first terminal that the leader of a session opens becomes the session's.
os.open(os.ttyname(0), os.O_RDWR)
signal.signal(signal.SIGTTOU, signal.SIG_IGN)
# The job begins when it has the terminal.
program = "import os, signal; os.kill(os.getpid(), signal.SIGSTOP)\\n" + {HOLD!r}
job = subprocess.Popen([sys.executable, "-c", program, sys.argv[1]], process_group=0).pid
os.waitpid(job, os.WUNTRACED)
while True:
    os.tcsetpgrp(0, job)
    os.killpg(job, signal.SIGCONT)
    _, status = os.waitpid(job, os.WUNTRACED)
    os.tcsetpgrp(0, os.getpgrp())
    if not os.WIFSTOPPED(status):
        sys.exit(os.waitstatus_to_exitcode(status))
    input("job stopped")
"""


class Terminal:
    """A terminal whose shell runs a command as a job, and resumes the stopped job when Return is pressed."""

    def __init__(self, command: str) -> None:
        self._keys, ours = os.openpty()
        self._shell = subprocess.Popen(
            [sys.executable, "-c", SHELL, command],
            cwd=ROOT, stdin=ours, stdout=ours, stderr=ours, start_new_session=True,
        )  # fmt: skip
        os.close(ours)
        self._seen = b""

    def type(self, keys: bytes) -> None:
        os.write(self._keys, keys)

    def until(self, text: bytes) -> None:
        while text not in self._seen:
            self._seen += os.read(self._keys, 1000)

    def wait(self) -> int:
        return self._shell.wait(60)


@pytest.mark.slow
def test_a_command_may_read_from_the_terminal() -> None:
    terminal = Terminal("echo ready; read word; echo heard $word; exit 5")
    terminal.until(b"ready")
    terminal.type(b"hello\n")
    terminal.until(b"heard hello")
    assert terminal.wait() == 5


@pytest.mark.slow
@pytest.mark.parametrize("first", ["", "read word; "])
def test_ctrl_c_interrupts_the_command_whether_it_has_the_terminal_or_not(first: str) -> None:
    terminal = Terminal(f"{first}trap 'exit 130' INT; echo ready; while :; do sleep 0.01; done")
    terminal.type(b"word\n")
    terminal.until(b"ready")
    terminal.type(b"\x03")
    assert terminal.wait() == 130


@pytest.mark.slow
def test_ctrl_z_stops_all_of_it_until_the_shell_goes_on(work: Work) -> None:
    terminal = Terminal(work.script)
    process = work.process()
    terminal.until(b"held")
    terminal.type(b"\x1a")
    terminal.until(b"job stopped")
    until(lambda: state(process) == "T")
    terminal.type(b"\n")
    until(lambda: state(process) == "S")
    os.kill(process, signal.SIGKILL)
    assert terminal.wait() == 137
