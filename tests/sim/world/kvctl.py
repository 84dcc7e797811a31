"""The real `kvctl` on virtual time, for the commands that copy a cluster, and the real blocking client. Their
connections, threads, clocks and random numbers are replaced. Their files are real."""

import importlib
import logging
import os
import pkgutil
import random
import secrets
import signal
import socket
import threading
import time
from collections.abc import Callable, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from datetime import datetime
from types import ModuleType, SimpleNamespace
from typing import Any
from unittest.mock import patch

import click

from kvstore.cli import global_settings, output, progress
from kvstore.cli.cluster import switchover
from kvstore.cli.global_settings import Settings
from kvstore.cli.main import cli
from kvstore.client.base import driver as base_driver
from kvstore.client.base import job, supervisor
from kvstore.client.base import txn as base_txn
from kvstore.client.blocking import coordination, driver, txn
from kvstore.client.transport.exchange import CLOSED, QUIET, REJECTED, Failure, Fault, Reply, Send
from tests.sim.world import threads
from tests.sim.world.cluster import SimCluster
from tests.sim.world.threads import Event, Future, Program, this_program
from tests.sim.world.world import EPOCH_S, World

PACKAGES = ("kvstore.backup", "kvstore.cli.backup")
type Link = Callable[[Send], Reply | Failure]


class Kvctl(Program):
    """One run of a command, within `virtual_kvctl`. All its requests go through `link`."""

    def __init__(self, world: World, link: Link, *arguments: object) -> None:
        super().__init__(world)
        self.link = link
        self.ended = Event()
        self.exit_code = 0
        self.said: list[str] = []
        self.shown: Any = None
        """The result that it would print."""
        self.spawn(lambda: self._run([str(each) for each in arguments]))

    def _run(self, arguments: list[str]) -> None:
        self.world.note(f"kvctl {' '.join(arguments[:2])}")
        try:
            cli.main(arguments, "kvctl", standalone_mode=False)
        except click.ClickException as error:
            self.exit_code = error.exit_code
            self.say(error.message)
        self.kill()
        self.ended.set()

    def say(self, text: str) -> None:
        self.said.append(text)
        self.world.note(text)


def endpoints(cluster: SimCluster) -> str:
    return ",".join(node.client for node in cluster.config.nodes)


def node_at(clusters: list[SimCluster], address: str) -> tuple[SimCluster, str]:
    return next((each, node.id) for each in clusters for node in each.config.nodes if node.client == address)


def exchange(clusters: list[SimCluster], send: Send) -> Reply | Failure:
    """Sends a request to the node with that address, and waits for the answer."""
    cluster, name = node_at(clusters, send.address)
    pending, began = send.pending, cluster.world.now
    connection = pending and pending.take()
    if connection is None:
        if name not in cluster.processes:
            return Failure(Fault.NOT_SENT, "connection refused")
        connection = _Connection(cluster, name, send)
    while not connection.answer.ended.wait(0.1):
        if not connection.process.runtime.is_alive:
            return Failure(Fault.LOST, "connection reset")
        if cluster.world.now >= began + send.timeout_s:
            connection.close()
            return Failure(Fault.TIMED_OUT, "no answer")
        if pending and cluster.world.now >= began + pending.quiet_s:
            pending.connection = connection
            return QUIET
    response = connection.answer.result()
    headers = {name.lower(): value for name, value in response.headers.items()}
    return Reply(response.status, headers, bytes(response.body))


class _Connection:
    def __init__(self, cluster: SimCluster, name: str, send: Send) -> None:
        self.answer, self.process = Future(), cluster.processes[name]
        self._request = cluster.request(name, *send.request, self.answer.settle)

    def close(self) -> None:
        if self.process.runtime.is_alive and not self.answer.ended.is_set():
            self.process.cluster.hang_up(self.process.name, self._request)


class _Pool:
    def __init__(self, *_: object) -> None:
        self.is_closed = False

    def exchange(self, send: Send) -> Reply | Failure:
        threads.sleep(0.0)
        if self.is_closed:
            return CLOSED
        if isinstance(outcome := this_program().link(send), Failure):
            # Just before its deadline a client retries without a pause, so a refusal must take time.
            threads.sleep(0.001)
        return outcome

    def poll(self, send: Send) -> Generator[bool, None, Reply | Failure]:
        world, outcomes = this_program().world, []
        deadline = world.now + send.timeout_s / 2

        def run() -> None:
            outcome = self.exchange(send)
            outcomes.append(REJECTED if isinstance(outcome, Failure) and world.now < deadline else outcome)

        this_program().spawn(run)
        while not outcomes:
            yield True
        return outcomes[0]

    def wait_for_look_ups(self, _limit_s: float) -> None:
        pass

    def close(self) -> None:
        self.is_closed = True


@contextmanager
def virtual_kvctl(world: World) -> Iterator[None]:
    environment = {name: value for name, value in os.environ.items() if not name.startswith("KVCTL_")}
    with _virtual(world, driver, global_settings, output, progress, switchover, *_modules()) as stack:
        for each in (
            patch.dict(os.environ, environment, clear=True),
            patch.object(signal, "signal", lambda *_: None),
            patch.multiple(os, fsync=lambda _: None, fdatasync=lambda _: None),
            patch.object(
                Settings, "show", lambda _, shown, *__, **___: setattr(this_program(), "shown", shown)
            ),
        ):
            stack.enter_context(each)
        yield


@contextmanager
def virtual_clients(world: World) -> Iterator[None]:
    """Lets a `Client` hold locks, leases and jobs, in a `Program` that has a `link`."""
    # Imported late, because it loads the real sockets' modules, which the ordinary runs must not use.
    from tests.support.virtual_client import claims_timed_by

    with (
        _virtual(world, driver, base_driver, coordination, job, supervisor),
        claims_timed_by(lambda: world.now),
        patch.object(coordination.Renewer, "_flag_type", Event),
        patch.object(logging.getLogger("kvstore.client.locks"), "disabled", True),
    ):
        yield


@contextmanager
def virtual_transactions(world: World) -> Iterator[None]:
    """Gives `transact` the world's clock and random numbers (`txn_driver.py`)."""
    with _virtual(world, txn, base_txn):
        yield


@contextmanager
def _virtual(world: World, *modules: ModuleType) -> Iterator[ExitStack]:
    stand_ins = _stand_ins(world)
    with ExitStack() as stack:
        for module in modules:
            for name, value in list(vars(module).items()):
                if id(value) in stand_ins:
                    stack.enter_context(patch.object(module, name, stand_ins[id(value)]))
        yield stack


def _modules() -> Iterator[ModuleType]:
    for package in PACKAGES:
        for each in pkgutil.walk_packages(importlib.import_module(package).__path__, f"{package}."):
            yield importlib.import_module(each.name)


def _stand_ins(world: World) -> dict[int, object]:
    """By the id of what they replace."""
    rng = random.Random(f"{world.seed}/kvctl")

    class Datetime(datetime):
        @classmethod
        def now(cls, tz: Any = None) -> datetime:
            return datetime.fromtimestamp(EPOCH_S + world.now, tz)

    def like(module: ModuleType, **changed: object) -> tuple[object, object]:
        return module, SimpleNamespace(**vars(module) | changed)

    pairs = (
        like(time, sleep=threads.sleep, monotonic=lambda: world.now, time=lambda: EPOCH_S + world.now),
        like(threading, Thread=threads.Thread, Event=Event),
        like(secrets, token_hex=lambda count: rng.randbytes(count).hex()),
        like(socket, gethostname=lambda: "operator"),
        like(os, getpid=lambda: 1, urandom=rng.randbytes),
        (output.say, lambda text, *_: this_program().say(text)),
        (random, rng),
        (datetime, Datetime),
        (ThreadPoolExecutor, threads.ThreadPoolExecutor),
        (driver.now_s, lambda: world.now),
        (driver.Latch, Event),
        (driver.start, threads.start),
        (driver.Pool, _Pool),
    )
    return {id(real): stand_in for real, stand_in in pairs}
