"""Builds `load.go` and etcd from their Go modules, and runs the load."""

import json
import shutil
import subprocess
from pathlib import Path
from typing import NamedTuple

ETCD_VERSION = "v3.7.5"
SOURCES = ("load.go", "load_redis.go", "load_paced.go", "load_aged.go", "load_overload.go")


class Measured(NamedTuple):
    operations: int
    seconds: float
    p50_ms: float
    p99_ms: float


class Offered(NamedTuple):
    in_time_per_s: float
    refused: int
    late: int
    held_back: int
    mean_ms: float


class Load:
    """`directory` caches the built programs between runs. The first build takes some minutes."""

    def __init__(self, directory: Path, keys: int) -> None:
        if shutil.which("go") is None:
            raise SystemExit("this benchmark needs Go, to build etcd and its client")
        self._directory = directory
        self._keys = keys
        if not (directory / "load").exists():
            directory.mkdir(parents=True, exist_ok=True)
            (directory / "go.mod").write_text("module load\n")
            self._go("get", f"go.etcd.io/etcd/client/v3@{ETCD_VERSION}")
        self.build("load", *SOURCES)

    def build(self, name: str, *sources: str) -> Path:
        for source in sources:
            shutil.copy(Path(__file__).with_name(source), self._directory)
        self._go("build", "-o", name, *sources)
        return self._directory / name

    @property
    def etcd(self) -> Path:
        binary = self._directory / f"etcd-{ETCD_VERSION}"
        if not binary.exists():
            self._go("get", f"go.etcd.io/etcd/server/v3@{ETCD_VERSION}")
            self._go("build", "-o", str(binary), "go.etcd.io/etcd/server/v3")
        return binary

    def fill(self, api: str, address: str) -> None:
        self._run(api, address, "-kind=fill")

    def age(self, address: str, seconds: float, ca: str = "") -> None:
        """Fills a store through its etcd port, and then churns it for that long."""
        self._run("aged", address, "-kind=age", f"-seconds={seconds}", f"-ca={ca}")

    def measure(
        self, api: str, address: str, kind: str, callers: int, seconds: float, *, ca: str = "", user: str = ""
    ) -> Measured:
        """`ca`, a file, makes etcd's client use TLS. With `user`, as NAME:PASSWORD, it logs in."""
        flags = f"-kind={kind}", f"-callers={callers}", f"-seconds={seconds}", f"-ca={ca}", f"-user={user}"
        return Measured(**json.loads(self._run(api, address, *flags)))

    def paced(self, addresses: str, seconds: float, per_s: int, value_bytes: int) -> list[tuple[float, bool]]:
        """Calls etcd at a fixed rate. Returns each call's seconds and whether it succeeded, in order."""
        flags = f"-seconds={seconds}", f"-rate={per_s}", f"-bytes={value_bytes}"
        return json.loads(self._run("etcd", addresses, "-kind=paced", *flags))

    def offer(
        self, api: str, address: str, value_bytes: int, *, callers: int, seconds: float, per_s: int = 0
    ) -> Offered:
        """Puts at a fixed rate, or without one as fast as the callers get their answers."""
        flags = f"-callers={callers}", f"-seconds={seconds}", f"-rate={per_s}", f"-bytes={value_bytes}"
        return Offered(**json.loads(self._run(api, address, "-kind=offer", *flags)))

    def burst(self, api: str, address: str, value_bytes: int, callers: int, timeout_s: float) -> list[int]:
        """Each caller puts once. Returns how many puts succeeded, failed in time, and timed out."""
        flags = f"-callers={callers}", f"-seconds={timeout_s}", f"-bytes={value_bytes}"
        return json.loads(self._run(api, address, "-kind=burst", *flags))

    def keep_alive(self, address: str, per_s: int, seconds: float) -> None:
        self._run("etcd", address, "-kind=keepalive", f"-rate={per_s}", f"-seconds={seconds}")

    def _go(self, *arguments: str) -> None:
        subprocess.run(["go", *arguments], cwd=self._directory, check=True)

    def _run(self, api: str, address: str, *flags: str) -> bytes:
        command = [self._directory / "load", f"-api={api}", f"-address={address}", f"-keys={self._keys}"]
        return subprocess.run([*command, *flags], stdout=subprocess.PIPE, check=True).stdout
