"""`python -m chaos moments`: a bank is followed while nodes and readers are killed and its shards split.
Every copy that a change reader then yields must be a state that the bank had (`checkers/moments.py`).

To add a kind of change reader, subclass `ChangeReader` and list it in `READERS`.

The run opens 50 random moments with the code of `restore --at`, and restores three of them into real
clusters with other numbers of shards. Each write creates a receipt. Each moment must have the exact total,
the balances that its receipts imply, every write that was acknowledged before its cut, and none that began
after it. The archive must be one unbroken series.

With `--reader switchover`, the run ends with a switchover that is killed and repeated, and may lose no
write. With `--reader standby`, `kvctl mirror` feeds a standby, whose node is killed too. It is promoted
while the transfers go on, with the mirror dead or alive, and must pass the same checks.
"""

import json
import random
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from itertools import count, cycle
from pathlib import Path
from typing import NamedTuple

from chaos.checkers.moments import ACCOUNTS, OPENING, Copy, Write, check_copy
from chaos.faults.growth import Split
from chaos.targets.cluster import TargetError
from chaos.targets.local import PROJECT, LocalCluster, die_with_parent
from kvstore.backup.archive import moments, replay
from kvstore.backup.archive.catalog import Catalog
from kvstore.backup.full.sources import no_progress
from kvstore.client import Client, op
from kvstore.errors import KvError

WAIT_S = 120.0


class Options(NamedTuple):
    directory: Path
    seed: int
    seconds: float = 60.0
    """Of faults. The run goes on until each kind has happened."""
    readers: tuple[str, ...] = ("archive",)
    moments: int = 50
    restores: int = 3
    """So many of the moments are also restored into a real cluster."""
    clients: int = 4
    think_s: float = 0.02


class ChangeReader:
    """A kvctl command that consumes the bank's changes, and is killed and started again."""

    def __init__(self, bank: LocalCluster, options: Options, rng: random.Random) -> None:
        self.bank, self.options, self.rng = bank, options, rng
        self.log = options.directory / f"{type(self).__name__.lower()}.log"
        self._process: subprocess.Popen[bytes] | None = None

    def arguments(self) -> list[str]:
        raise NotImplementedError

    def has_reached(self, time_ms: float) -> bool:
        """Whether it can yield a copy of this Unix time or a later one."""
        raise NotImplementedError

    def copies(self) -> Iterator[Copy]:
        """Called after the faults, while the clients still write. It may `kill` the command."""
        raise NotImplementedError

    def start(self) -> None:
        with self.log.open("ab") as log:
            command = kvctl_command(self.bank, *self.arguments())
            self._process = subprocess.Popen(command, cwd=PROJECT, stderr=log, preexec_fn=die_with_parent)

    def keep_running(self) -> None:
        """Starts it again if it found the cluster unavailable, as a supervisor would. Raises TargetError."""
        if self._process is not None and (code := self._process.poll()) is not None:
            if code != 6:
                raise TargetError(f"the change reader ended with {code}:\n{self.log.read_text()[-2000:]}")
            self.start()

    def kill(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None

    def close(self) -> None:
        self.kill()


class Archive(ChangeReader):
    """`kvctl backup follow`, with full backups so frequent that the faults also meet them."""

    @property
    def directory(self) -> Path:
        return self.options.directory / "archive"

    def arguments(self) -> list[str]:
        often = ["--full-every", "7s", "--file-every", "3s", "--keep", "10000"]
        return ["backup", "follow", str(self.directory), *often]

    def has_reached(self, time_ms: float) -> bool:
        return any(span.last_ms >= time_ms for span in Catalog(self.directory).spans)

    def copies(self) -> Iterator[Copy]:
        self.kill()
        catalog = Catalog(self.directory, no_progress)
        if catalog.problems or len({full.series for full in catalog.manifests}) != 1:
            raise TargetError(f"the archive is not one unbroken series: {catalog.problems}; see {self.log}")
        spans = catalog.spans
        for number in range(self.options.moments):
            [span] = self.rng.choices(spans, [each.last_ms - each.first_ms + 1 for each in spans])
            asked_ms = self.rng.randint(*span)
            with replay.opened(self.directory, asked_ms, print) as moment:
                blocks = moment.rows_of(moment.manifest.shards[0], no_progress)
                keys = {row[0].decode(): row[1].decode() for rows in blocks for row in rows}
            time_ms = min(asked_ms, moment.cut.time_ms)
            replayed = Copy(f"the moment {moments.text_of(asked_ms)}", keys, moment.cut.begun_ms, time_ms)
            yield replayed
            if number < self.options.restores:
                yield replayed._replace(
                    name=f"{replayed.name}, restored", keys=self._restored(asked_ms, number)
                )

    def _restored(self, asked_ms: int, number: int) -> dict[str, str]:
        place = self.options.directory / f"restored-{number}"
        with LocalCluster(place, nodes=1, shards=(2, 16, 1)[number % 3]) as new:
            new.start()
            new.wait_until_served(WAIT_S)
            at = moments.text_of(asked_ms)
            command = kvctl_command(new, "backup", "restore", str(self.directory), "--at", at, "-o", "json")
            done = subprocess.run(command, cwd=PROJECT, capture_output=True, text=True, timeout=WAIT_S)
            if done.returncode:
                raise TargetError(f"the restore of {at} failed: {done.stderr}")
            keys = keys_of(new)
            if (said := json.loads(done.stdout)["keys"]) != len(keys):
                raise TargetError(f"the restore of {at} reported {said} keys, and wrote {len(keys)}")
            return keys


class Standby(ChangeReader):
    """`kvctl mirror`. The standby's only node is sometimes killed with it. It is promoted at the end."""

    def __init__(self, bank: LocalCluster, options: Options, rng: random.Random) -> None:
        super().__init__(bank, options, rng)
        self._cleanup = ExitStack()
        place, shards = options.directory / self.log.stem, rng.choice((1, 2, 16))
        self._standby = self._cleanup.enter_context(LocalCluster(place, nodes=1, shards=shards))
        self._standby.start()
        self._standby.wait_until_served(WAIT_S)
        self._client = self._cleanup.enter_context(Client(*self._standby.client.values(), timeout=WAIT_S))

    def arguments(self) -> list[str]:
        return ["mirror", "--to", ",".join(self._standby.client.values())]

    def has_reached(self, time_ms: float) -> bool:
        standby = self._client.fetch("GET", "/v1/cluster").get("standby", {})
        return bool((standby.get("cut_ms") or 0) >= time_ms)

    def kill(self) -> None:
        super().kill()
        if self.rng.random() < 0.5:
            [node] = self._standby.names
            self._standby.kill(node)
            self._standby.start(node)
            self._standby.wait_until_served(WAIT_S)

    def copies(self) -> Iterator[Copy]:
        time.sleep(self.rng.uniform(0, 2))
        if self.rng.random() < 0.5:
            self.kill()
        command = kvctl_command(self._standby, "cluster", "promote")
        # A promotion is refused while changes arrive, so a mirror that still runs is frozen meanwhile.
        with ExitStack() as frozen:
            if self._process is not None:
                self._process.send_signal(signal.SIGSTOP)
                frozen.callback(self._process.send_signal, signal.SIGCONT)
            done = subprocess.run(command, cwd=PROJECT, capture_output=True, text=True, timeout=WAIT_S)
        if done.returncode:
            raise TargetError(f"the promotion failed: {done.stderr}")
        if self._process is not None and (code := self._process.wait(WAIT_S)) != 7:
            raise TargetError(f"the mirror ended with {code} after the promotion; see {self.log}")
        cut = self._client.fetch("POST", "/v1/cluster/promote", {})
        yield Copy("the promoted standby", keys_of(self._standby), cut["cut_ms"], cut["until_ms"])

    def close(self) -> None:
        with self._cleanup:
            super().kill()


class Switchover(Standby):
    """A standby to which the bank switches over, so it must have every acknowledged write. The command is
    first killed at random moments, and sometimes cancelled."""

    def copies(self) -> Iterator[Copy]:
        command = kvctl_command(self.bank, "cluster", "switchover", *self.arguments()[1:])
        run_kvctl = partial(subprocess.run, cwd=PROJECT, capture_output=True, text=True)
        for _ in range(3):
            with suppress(subprocess.TimeoutExpired):
                run_kvctl(command, timeout=self.rng.uniform(1, 3.5))
            if self.rng.random() < 0.5:
                run_kvctl([*command, "--cancel"], timeout=WAIT_S)
        if (done := run_kvctl(command, timeout=WAIT_S)).returncode:
            raise TargetError(f"the switchover failed: {done.stderr}")
        # The clients go on, so a write that the old site still acknowledged would show as lost.
        time.sleep(2)
        now_ms = int(time.time() * 1000)
        yield Copy("the new site", keys_of(self._standby), now_ms, now_ms)


READERS: dict[str, type[ChangeReader]] = {"archive": Archive, "standby": Standby, "switchover": Switchover}


def kvctl_command(cluster: LocalCluster, *arguments: str) -> list[str]:
    return [sys.executable, "-m", "kvstore.cli", "--endpoints", ",".join(cluster.client.values()), *arguments]


def keys_of(cluster: LocalCluster) -> dict[str, str]:
    with Client(*cluster.client.values(), timeout=WAIT_S) as client:
        return {item.key.decode(): item.text for item in client.scan()}


def run(options: Options) -> list[str]:
    """Returns the violations. Raises TargetError if the run could not be carried out."""
    rng = random.Random(options.seed)
    with ExitStack() as stack:
        bank = stack.enter_context(LocalCluster(options.directory / "bank", nodes=3, shards=4))
        bank.start()
        bank.wait_until_served(WAIT_S)
        with Client(*bank.client.values(), timeout=WAIT_S) as client:
            client.commit([], then=[op.put(account, str(OPENING)) for account in ACCOUNTS])
        readers = [
            stack.enter_context(closing(READERS[name](bank, options, rng))) for name in options.readers
        ]
        with _clients(bank, options) as writes:
            for reader in readers:
                reader.start()
            _catch_up(bank, readers)
            _inject_faults(bank, readers, options.seconds, rng)
            _catch_up(bank, readers)
            copies = [copy for reader in readers for copy in reader.copies()]
    transfers = sum(bool(write.deltas and write.acknowledged_ms) for write in writes)
    cuts = len({copy.begun_ms for copy in copies})
    print(f"{len(copies)} copies of {cuts} cuts; {len(writes)} writes, {transfers} acknowledged transfers")
    if transfers < 20 or len({len(copy.keys) for copy in copies}) < min(2, len(copies)):
        raise TargetError("too few transfers succeeded to prove anything")
    return [text for copy in copies for text in check_copy(copy, writes)]


def _catch_up(bank: LocalCluster, readers: list[ChangeReader]) -> None:
    now_ms = time.time() * 1000

    def have_reached() -> bool:
        for reader in readers:
            reader.keep_running()
        return all(reader.has_reached(now_ms) for reader in readers)

    bank.wait_until(have_reached, WAIT_S, "the change readers have not caught up", pause_s=0.5)


def _inject_faults(
    bank: LocalCluster, readers: list[ChangeReader], seconds: float, rng: random.Random
) -> None:
    split, began_at = Split(bank, rng), time.monotonic()
    has_split = False
    for number, reader in enumerate(cycle(readers), 1):
        node = rng.choice(bank.names)
        if not has_split and time.monotonic() - began_at >= seconds / 3:
            has_split = split.begin(0.0) is not None
        time.sleep(rng.uniform(0, 1))
        bank.kill(node)
        time.sleep(rng.uniform(0, 2))
        reader.keep_running()
        reader.kill()
        bank.start(node)
        time.sleep(rng.uniform(0, 1))
        reader.start()
        print(f"  killed {node} and the {reader.log.stem}; split begun: {has_split}", flush=True)
        bank.wait_until_served(WAIT_S)
        if rng.random() < 0.7:
            _catch_up(bank, readers)
        time.sleep(rng.uniform(0, 3))
        if has_split and number >= len(readers) and time.monotonic() - began_at >= seconds:
            break
        if time.monotonic() - began_at >= seconds + WAIT_S:
            raise TargetError("the split was never accepted")
    split.settle(WAIT_S)


@contextmanager
def _clients(bank: LocalCluster, options: Options) -> Iterator[list[Write]]:
    """The list is complete when the block has ended."""
    writes, is_stopped = list[Write](), threading.Event()

    def work(number: int) -> None:
        rng = random.Random(f"{options.seed}/{number}")
        with Client(*bank.client.values(), timeout=10.0) as client:
            for receipt in (f"receipt/{number}/{sequence}" for sequence in count()):
                if is_stopped.wait(rng.uniform(0, 2 * options.think_s)):
                    return
                amount = rng.randint(1, 9)
                deltas = dict(zip(rng.sample(ACCOUNTS, 2), (-amount, amount), strict=True))
                write = Write(receipt, deltas if rng.random() < 0.8 else {}, time.time() * 1000, None)
                try:
                    if write.deltas:
                        client.commit(
                            [], then=[*(op.incr(*each) for each in deltas.items()), op.put(receipt, "")]
                        )
                    else:
                        client.put(receipt, "")
                    writes.append(write._replace(acknowledged_ms=time.time() * 1000))
                except KvError:
                    writes.append(write)

    threads = [threading.Thread(target=work, args=(number,)) for number in range(options.clients)]
    for thread in threads:
        thread.start()
    try:
        yield writes
    finally:
        is_stopped.set()
        for thread in threads:
            thread.join()
