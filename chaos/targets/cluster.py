"""The interface of a cluster under test: nodes can be started, stopped, killed, paused and queried.

`local.py` implements it with local processes, `network.py` with processes in network namespaces, and
`compose.py` with containers.
"""

import json
import ssl
import time
import urllib.request
from collections.abc import Callable, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any, Self

META_SHARD = 65535

PROBE_S = 2.0
"""The wait for a node that may be hung."""


class TargetError(Exception):
    """The cluster did not behave as required in time. The message includes the last lines of the logs."""


class ToolError(OSError):
    """A test tool failed. This is no evidence against the cluster."""


class Cluster:
    """Base class. `client` maps each node to its client address; `directory` holds logs and records."""

    def __init__(self, directory: Path, names: Sequence[str], client: dict[str, str], shards: int) -> None:
        self.directory = directory
        self.names = list(names)
        self.client = client
        self.etcd: dict[str, str] = {}
        """The address of each node's etcd port, if the nodes have one."""
        self.redis: dict[str, str] = {}
        """Likewise for the Redis port."""
        self.shards = shards
        """The number of shards at the founding. Splits may add more."""
        self.paused: set[str] = set()
        self.token: str | None = None
        """An administrator's token, if authentication is on."""
        self.tls: ssl.SSLContext | None = None
        """Set this if the client ports need TLS."""
        self.answer_s = PROBE_S
        """The default timeout of `get` and `metrics`."""

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Stop everything that was started."""
        raise NotImplementedError

    # ---- nodes -----------------------------------------------------------------------------------

    def start(self, *names: str) -> None:
        """Start the named nodes, or all stopped nodes. Returns at once: see `wait_until_served`."""
        raise NotImplementedError

    def stop(self, name: str, timeout_s: float = 30.0) -> int:
        """Send SIGTERM, wait for the node to exit, and return its exit code."""
        raise NotImplementedError

    def kill(self, name: str) -> None:
        """SIGKILL, without a chance to write anything."""
        raise NotImplementedError

    def pause(self, name: str) -> None:
        """Freeze the node; its connections stay open."""
        raise NotImplementedError

    def resume(self, name: str) -> None:
        raise NotImplementedError

    def pause_evidence(self, name: str) -> str:
        """The operating system's evidence that the node is paused; empty if it is running."""
        raise NotImplementedError

    def is_running(self, name: str) -> bool:
        raise NotImplementedError

    def pid(self, name: str) -> int:
        """Process id of a running node. It changes with each start."""
        raise NotImplementedError

    def log(self, name: str) -> str:
        raise NotImplementedError

    def is_paused(self, name: str) -> bool:
        return name in self.paused

    def running(self) -> list[str]:
        return [name for name in self.names if self.is_running(name)]

    def restart(self, name: str) -> None:
        """Kill the node if it is running, and start it again on the same data."""
        if self.is_running(name):
            self.kill(name)
        self.start(name)

    # ---- queries ---------------------------------------------------------------------------------

    def url(self, name: str, target: str = "") -> str:
        return f"{'https' if self.tls else 'http'}://{self.client[name]}{target}"

    def _open(self, name: str, target: str, timeout_s: float) -> Any:
        headers = {} if self.token is None else {"Authorization": f"Bearer {self.token}"}
        request = urllib.request.Request(self.url(name, target), headers=headers)
        return urllib.request.urlopen(request, timeout=timeout_s, context=self.tls)

    def get(self, name: str, target: str, timeout_s: float | None = None) -> Any:
        """GET a JSON document from one node. Raises OSError if the request fails."""
        with self._open(name, target, timeout_s or self.answer_s) as reply:
            return json.load(reply)

    def is_serving(self, name: str) -> bool:
        """Whether the node answers at all."""
        try:
            self.get(name, "/livez", PROBE_S)
        except OSError:
            return False
        return True

    def metrics(self, name: str) -> dict[str, float]:
        """The node's Prometheus metrics, summed over their labels."""
        with self._open(name, "/metrics", self.answer_s) as reply:
            text = reply.read().decode()
        sums: dict[str, float] = {}
        for line in text.splitlines():
            if line and not line.startswith("#"):
                name_and_labels, _, value = line.rpartition(" ")
                metric = name_and_labels.partition("{")[0]
                sums[metric] = sums.get(metric, 0.0) + float(value)
        return sums

    def leaders(self, asked: str | None = None) -> dict[int, str | None]:
        """The leader of each shard, according to the first node that answers."""
        for name in [asked] if asked else self.running():
            if self.is_paused(name):
                continue
            try:
                rows = self.get(name, "/v1/shards", PROBE_S)["shards"]
            except OSError:
                continue
            return {row["id"]: row["leader"] for row in rows if row["id"] != META_SHARD}
        return {}

    def leader_of(self, shard: int) -> str | None:
        return self.leaders().get(shard)

    def leader_of_key(self, key: str) -> str | None:
        for name in self.running():
            try:
                leader: str | None = self.get(name, f"/v1/keys/{key}/explain", PROBE_S)["leader"]
            except OSError:
                continue
            return leader
        return None

    def wait_until_served(self, timeout_s: float = 30.0, names: Sequence[str] | None = None) -> float:
        """Wait until each of `names` (default: all running nodes) knows a leader for every shard. Returns the
        seconds waited."""
        begun = time.monotonic()

        def is_served() -> bool:
            known = [self.leaders(name) for name in names or self.running()]
            return bool(known) and all(len(each) >= self.shards and all(each.values()) for each in known)

        who = ", ".join(names or ("all nodes",))
        self.wait_until(is_served, timeout_s, f"not all shards have a leader in the eyes of {who}")
        return time.monotonic() - begun

    def wait_until(
        self, holds: Callable[[], bool], timeout_s: float, complaint: str, pause_s: float = 0.05
    ) -> None:
        """Poll until `holds()` is true; an OSError counts as false. Fails at once if a node exits."""
        deadline = time.monotonic() + timeout_s
        while True:
            try:
                if holds():
                    return
            except OSError:
                pass
            self.complain_about_dead()
            if time.monotonic() > deadline:
                raise TargetError(f"{complaint} after {timeout_s} s\n{self.last_words()}")
            time.sleep(pause_s)

    def complain_about_dead(self) -> None:
        """Raise TargetError if a node that should run has ended."""

    def last_words(self, lines: int = 15) -> str:
        """The end of every node's log, for error messages."""
        return "\n".join(
            f"--- {name}\n" + "\n".join(self.log(name).splitlines()[-lines:]) for name in self.names
        )
