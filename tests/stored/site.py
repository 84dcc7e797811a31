"""Plain requests to a cluster of any release."""

import json
import os
import subprocess
import sys
from base64 import b64decode, b64encode
from contextlib import closing
from email.message import Message
from pathlib import Path
from typing import Any, NamedTuple
from urllib.error import HTTPError
from urllib.parse import quote
from urllib.request import Request, urlopen

from kvstore.base.config import split_address
from tests.support.local_cluster import LocalCluster
from tests.support.real_redis import RespPeer
from tests.support.releases import PROJECT

WAIT_S = 60


class Answer(NamedTuple):
    status: int
    headers: Message
    body: bytes


class Site:
    """Asks the node n1. `code` is the directory from which kvctl is run."""

    def __init__(self, cluster: LocalCluster, code: Path = PROJECT) -> None:
        self.cluster = cluster
        self.code = code

    def send(self, method: str, target: str, body: Any = None, **headers: str) -> Answer:
        """A body other than bytes is sent as JSON. An underscore in a header's name stands for a hyphen."""
        given = {"KV-Timeout": f"{WAIT_S // 2}s"}
        if self.cluster.token:
            given["Authorization"] = f"Bearer {self.cluster.token}"
        if body is not None and not isinstance(body, bytes):
            body, given["Content-Type"] = json.dumps(body).encode(), "application/json"
        given |= {name.replace("_", "-"): value for name, value in headers.items()}
        request = Request(self.cluster.url("n1", target), body, given, method=method)
        try:
            with urlopen(request, timeout=WAIT_S) as answer:
                return Answer(answer.status, answer.headers, answer.read())
        except HTTPError as error:
            with error:
                return Answer(error.code, error.headers, error.read())

    def call(self, method: str, target: str, body: Any = None, **headers: str) -> Any:
        answer = self.send(method, target, body, **headers)
        assert answer.status < 300, f"{method} {target}: {answer.status} {answer.body!r}"
        return json.loads(answer.body) if answer.body else None

    def put(self, key: str | bytes, value: bytes, query: str = "", **headers: str) -> Any:
        return self.call("PUT", f"/v1/kv/{quote(key)}{query}", value, **headers)

    def get(self, key: str | bytes) -> Answer:
        return self.send("GET", f"/v1/kv/{quote(key)}")

    def peek(self, key: str) -> Answer:
        """A stale read, which a standby answers too."""
        return self.send("GET", f"/v1/kv/{quote(key)}?consistency=stale")

    def etcd(self, method: str, **fields: Any) -> Any:
        """Fields that are bytes are sent in base64."""
        body = json.dumps(fields, default=lambda each: b64encode(each).decode()).encode()
        headers = {"Authorization": self.cluster.token} if self.cluster.token else {}
        request = Request(f"http://{self.cluster.etcd['n1']}/v3/{method}", body, headers)
        with urlopen(request, timeout=WAIT_S) as answer:
            return json.load(answer)

    def etcd_keys(self) -> dict[bytes, dict[str, Any]]:
        found = self.etcd("kv/range", key=b"\0", range_end=b"\0").get("kvs", [])
        return {b64decode(each["key"]): each | {"value": b64decode(each["value"])} for each in found}

    def redis(self, *commands: str) -> list[Any]:
        """Runs the commands on one connection, and returns their replies without the types."""

        def plain(reply: tuple[str, Any]) -> Any:
            kind, content = reply
            assert kind != "-", content
            return [*map(plain, content)] if isinstance(content, list) else content and content.decode()

        login = [f"AUTH {self.cluster.token}"] if self.cluster.token else []
        with closing(RespPeer(split_address(self.cluster.redis["n1"]), WAIT_S)) as peer:
            replies = peer.exchange([each.encode().split() for each in (*login, *commands)])
        return [*map(plain, replies)][len(login) :]

    def start_kvctl(self, *words: str | Path, **variables: str) -> subprocess.Popen[str]:
        variables |= {"PYTHONPATH": str(self.code), "KVCTL_ENDPOINTS": ",".join(self.cluster.client.values())}
        if self.cluster.token:
            variables["KVCTL_TOKEN"] = self.cluster.token
        return subprocess.Popen(
            [sys.executable, "-m", "kvstore.cli", *words],
            cwd=self.code,
            env=os.environ | variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def kvctl(self, *words: str | Path) -> str:
        with self.start_kvctl(*words) as process:
            try:
                output, errors = process.communicate(timeout=5 * WAIT_S)
            finally:
                process.kill()
        assert process.returncode == 0, f"kvctl {words}: exit code {process.returncode}\n{output}{errors}"
        return output
