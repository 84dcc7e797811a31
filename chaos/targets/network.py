"""A cluster whose nodes run in network namespaces, with faults that can be set for each link.

Packets are forwarded by a user-space switch (`switch.py`) or by the kernel (`bridge.py`). The test process
moves into a namespace of the same network (`enter`), so that client links can be cut too.
"""

import ctypes
import json
import os
import re
import shutil
import subprocess
import sys
import threading
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from chaos.targets.cluster import TargetError
from chaos.targets.local import PROJECT, LocalCluster

CLIENT = "10.77.0.254"

type Links = dict[tuple[str, str], dict[str, Any]]
"""The rule for each (sender, receiver) pair of node names; see `Rule` in `switch.py`."""


class Network:
    """Controls the process that connects the namespaces: `switch.py` or `bridge.py`."""

    def __init__(self, addresses: Iterable[str], program: str) -> None:
        self._switch = subprocess.Popen(
            [sys.executable, "-m", program, *addresses],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            cwd=PROJECT,
        )
        assert self._switch.stdout is not None
        line = self._switch.stdout.readline()
        if not line:
            raise TargetError(f"{program} did not start")
        self._lock = threading.Lock()
        self.namespaces: dict[str, str] = json.loads(line)["namespaces"]

    def enter(self, address: str) -> None:
        """Move this thread, and every thread and process that it starts, into a namespace."""
        handle = os.open(self.namespaces[address], os.O_RDONLY)
        try:
            if ctypes.CDLL(None, use_errno=True).setns(handle, 0):
                raise OSError(ctypes.get_errno(), f"cannot enter the namespace of {address}")
        finally:
            os.close(handle)

    def set_links(self, links: Mapping[str, Mapping[str, Any]]) -> None:
        self._send({"links": links})

    def counters(self) -> dict[str, int]:
        """Packets by `source>target fate`."""
        found: dict[str, int] = self._send({"counters": True})
        return found

    def connections(self, source: str, target: str) -> list[tuple[int, int]]:
        """The established TCP connections between two addresses, as their ports at `source` and `target`."""
        command = ["nsenter", f"--net={self.namespaces[source]}", "ss", "-Htn", "state", "established"]
        listed = subprocess.check_output([*command, "dst", target], text=True)
        return [(int(own), int(other)) for own, other in re.findall(r":(\d+) +\S+:(\d+)", listed)]

    def _send(self, command: Mapping[str, Any]) -> Any:
        assert self._switch.stdin is not None
        assert self._switch.stdout is not None
        with self._lock:
            self._switch.stdin.write(json.dumps(command) + "\n")
            self._switch.stdin.flush()
            return json.loads(self._switch.stdout.readline())

    def close(self) -> None:
        self._switch.kill()
        self._switch.wait()


class NetworkedCluster(LocalCluster):
    """`LocalCluster` with a namespace and an address for each node, and for `spare` nodes that may join."""

    def __init__(
        self,
        directory: Path,
        nodes: int = 3,
        program: str = "chaos.targets.switch",
        spare: int = 0,
        **options: Any,
    ) -> None:
        hosts = [f"10.77.0.{number + 1}" for number in range(nodes + spare)]
        self.network = Network([*hosts, CLIENT], program)
        self.network.enter(CLIENT)
        super().__init__(directory, nodes, hosts=hosts[:nodes], **options)
        self.address = {"clients": CLIENT}
        self._free_hosts = hosts
        for name in self.names:
            self._place(name)
        self._links: dict[int, Links] = {}
        self._lock = threading.Lock()
        self._next = 0

    def _place(self, name: str) -> str:
        host = self.address[name] = self._free_hosts.pop(0)
        self.enter_command[name] = ["nsenter", f"--net={self.network.namespaces[host]}"]
        return host

    def break_links(self, links: Links) -> int:
        """Add rules to links, and return a handle for `mend_links`. Several rules on one link are
        combined."""
        with self._lock:
            self._next += 1
            self._links[self._next] = links
            self._apply()
            return self._next

    def mend_links(self, handle: int) -> None:
        with self._lock:
            self._links.pop(handle, None)
            self._apply()

    def _apply(self) -> None:
        merged: dict[str, Mapping[str, Any]] = {}
        for links in self._links.values():
            for (source, target), rule in links.items():
                name = f"{self.address[source]}>{self.address[target]}"
                merged[name] = both(merged[name], rule) if name in merged else rule
        self.network.set_links(merged)

    def packets(self, links: Iterable[tuple[str, str]], fates: Iterable[str]) -> int:
        """How many packets of these links had one of these fates (dropped, delayed, duplicated) so far."""
        names = {f"{self.address[a]}>{self.address[b]} {fate}" for a, b in links for fate in fates}
        return sum(count for name, count in self.network.counters().items() if name in names)

    def close(self) -> None:
        super().close()
        self.network.close()


def both(one: Mapping[str, Any], other: Mapping[str, Any]) -> dict[str, Any]:
    """Combine two rules for the same link."""
    rule = {**one, **other}
    if "loss" in one and "loss" in other:
        rule["loss"] = 1 - (1 - one["loss"]) * (1 - other["loss"])
    if "bytes_per_s" in one and "bytes_per_s" in other:
        rule["bytes_per_s"] = min(one["bytes_per_s"], other["bytes_per_s"])
    if "silent" in one and "silent" in other:
        rule["silent"] = [*one["silent"], *other["silent"]]
    return rule


def can_make_networks(target: str) -> str | None:
    """The missing requirement, or None if this target's network (netns or hosts) can be created."""
    if os.geteuid():
        return "needs root for network namespaces"
    tools = ["ip", "ss", "nsenter"] + (
        ["iptables-restore", "iptables-save", "tc"] if target == "hosts" else []
    )
    missing = [tool for tool in tools if shutil.which(tool) is None]
    if missing:
        return f"needs {', '.join(missing)}"
    return None if target == "hosts" or Path("/dev/net/tun").exists() else "needs /dev/net/tun"
