"""`kvctl demo`: runs a cluster of real processes in a temporary directory."""

import os
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

import click

import kvstore
from kvstore.base.children import command_for
from kvstore.base.config.addresses import split_address
from kvstore.base.config.extras import has_etcd_extra
from kvstore.base.http.single_request import request_once
from kvstore.cli import exit_codes, output
from kvstore.cli.cluster.init import CLIENT_PORT, ETCD_PORT, PEER_PORT, REDIS_PORT, cluster_yaml
from kvstore.cli.cluster.shard_count import SHARD_COUNT
from kvstore.cli.command import Command
from kvstore.cli.failures import Failure, Quiet
from kvstore.cli.global_settings import DURATION, Settings
from kvstore.cli.processes.child import graceful_termination, run
from kvstore.rules.access.tokens import claimed_user
from kvstore.server import background

if TYPE_CHECKING:
    from kvstore.cli.demo.gateway import DemoGateway
    from kvstore.cli.demo.secure import DemoSecurity

POLL_S = 0.05
STOP_S = 10.0
"""A process that has not exited this long after SIGTERM is killed."""
LOG_TAIL_LINES = 15
NODE_COMMAND = command_for("kvstore.node")


@click.command(cls=Command)
@click.option(
    "--nodes", "node_count", type=click.IntRange(1, 15), default=3, show_default=True, help="Number of nodes."
)
@click.option(
    "--shards", type=SHARD_COUNT, default="auto", show_default=True, help="A power of two, or auto."
)
@click.option("--exec", "command", metavar="CMD", help="Run CMD in a shell against the cluster, then stop.")
@click.option("--keep", is_flag=True, help="Keep the directory with data and logs.")
@click.option("--wait", "ready_s", type=DURATION, default="30s", show_default=True, help="Startup timeout.")
@click.option(
    "--gateway", "has_gateway", is_flag=True, help="Also start an API gateway and a sample service."
)
@click.option("--secure", "is_secure", is_flag=True, help="Turn on TLS and authentication.")
def demo(
    settings: Settings,
    node_count: int,
    shards: int | str,
    command: str | None,
    keep: bool,
    ready_s: float,
    has_gateway: bool,
    is_secure: bool,
) -> None:
    """Start a cluster of real node processes, print its endpoints and run until Ctrl-C. The data is deleted
    on exit. The nodes listen on 127.0.0.1:7401 and up, or on other free ports if those are taken. They serve
    Redis' clients on 6379 and up, and REDIS_URL is set. With hpack and protobuf 5 or newer, they also serve
    etcd's clients on 2379 and up, and ETCDCTL_ENDPOINTS is set.

    With --exec, CMD runs in a shell with KVCTL_ENDPOINTS set, and kvctl exits with CMD's exit code. --gateway
    also sets GATEWAY_URL and GATEWAY_TOKEN; --secure sets KVCTL_CA and KVCTL_TOKEN.

    \b
    Examples:
      kvctl demo
      kvctl demo --nodes 5 --shards 64
      kvctl demo --secure --exec 'kvctl user ls'
      kvctl demo --exec 'kvctl put a 1 && kvctl get a'
      kvctl demo --exec 'kvctl bench put --check "p99<50ms"'
      kvctl demo --gateway --exec 'curl -H "Authorization: Bearer $GATEWAY_TOKEN" $GATEWAY_URL/api/v1/x'
    """
    try:
        directory = Path(tempfile.mkdtemp(prefix="kvctl-demo-"))
    except OSError as error:
        raise _tmpdir_failure(error) from error
    try:
        with graceful_termination(), _Cluster(directory, node_count, shards, is_secure) as cluster:
            took_s = cluster.wait_until_ready(cluster.nodes, ready_s)
            cluster.wait_for_other_ports(ready_s)
            if cluster.security is not None:
                cluster.security.enable_authentication(cluster.endpoints.split(","), ready_s)
            if has_gateway:
                cluster.add_gateway(ready_s)
            settings.hint(f"{node_count} nodes are ready after {took_s:.1f} s")
            if command is not None:
                raise Quiet(_run(command, cluster))
            # Ctrl-C is the normal way to end a demo, so it exits with 0.
            with suppress(KeyboardInterrupt):
                _show(settings, cluster)
                settings.hint("Ctrl-C stops the cluster.")
                cluster.watch()
            settings.hint("stopping")
    except OSError as error:
        if error.filename is None or not str(error.filename).startswith(str(directory)):
            raise
        raise _tmpdir_failure(error) from error
    finally:
        if keep:
            output.say(f"kept {directory}")
        else:
            shutil.rmtree(directory, ignore_errors=True)


def _show(settings: Settings, cluster: _Cluster) -> None:
    if settings.form() == "raw":
        click.echo(cluster.endpoints)
        return
    nodes = [
        {"id": node.id, "endpoint": node.endpoint, "pid": node.process.pid, "log": str(node.log)}
        for node in cluster.nodes
    ]
    if settings.form() == "table":
        output.show_rows("table", "nodes", nodes, ("id", "endpoint", "pid", "log"))
        click.echo(f"\nconsole: {cluster.console}")
        click.echo(f"\nexport KVCTL_ENDPOINTS={cluster.endpoints}")
        if cluster.security is not None:
            for name, value in cluster.security.variables().items():
                click.echo(f"export {name}={value}")
        for name, value in cluster.etcd_variables().items():
            click.echo(f"export {name}={value}")
        click.echo(f"export REDIS_URL={shlex.quote(cluster.redis_urls[0])}")
        if cluster.gateway is not None:
            click.echo(f"\n{cluster.gateway.example}")
    else:
        shown: dict[str, Any] = {"endpoints": cluster.endpoints.split(","), "nodes": nodes}
        shown["console"] = cluster.console
        shown["redis_urls"] = cluster.redis_urls
        if cluster.etcd_endpoints:
            shown["etcd_endpoints"] = cluster.etcd_endpoints
        if cluster.security is not None:
            shown |= {"ca": str(cluster.security.ca), "token": cluster.security.token}
        if cluster.gateway is not None:
            shown["gateway"] = {"url": cluster.gateway.url, "token": cluster.gateway.token}
        settings.show(shown)
    sys.stdout.flush()


def _run(command: str, cluster: _Cluster) -> int:
    """Runs the command of --exec, and returns its exit code as a shell reports it."""
    scripts = [str(Path(sys.executable).parent)]
    if Path(sys.argv[0]).name == "kvctl":
        scripts.insert(0, str(Path(sys.argv[0]).resolve().parent))
    variables = {
        **os.environ,
        "PATH": os.pathsep.join([*scripts, os.environ.get("PATH", os.defpath)]),
        "KVCTL_ENDPOINTS": cluster.endpoints,
        "KVCTL_CONTEXT": "",
        "KVCTL_TOKEN_FILE": "",
        "REDIS_URL": cluster.redis_urls[0],
        **cluster.etcd_variables(),
    }
    if _is_run_from_source():
        paths = os.path.abspath(sys.path[0]), os.environ.get("PYTHONPATH")
        variables["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
    if cluster.security is not None:
        variables |= cluster.security.variables()
    if cluster.gateway is not None:
        variables |= {"GATEWAY_URL": cluster.gateway.url, "GATEWAY_TOKEN": cluster.gateway.token}
    return run(command, variables, grace_s=STOP_S).code


def _is_run_from_source() -> bool:
    """Whether kvstore is importable only through the working directory. Only then does the user's command get
    a PYTHONPATH. Setting it in other cases would put this Python's packages before those of any other Python
    that the command runs."""
    first, *others = (Path(each).resolve() for each in sys.path)
    return first == Path(kvstore.__file__).resolve().parent.parent and first not in others


@dataclass
class _Node:
    id: str
    endpoint: str
    log: Path
    process: subprocess.Popen[bytes]
    is_reported: bool = False


class _Cluster:
    def __init__(self, directory: Path, node_count: int, shards: int | str, is_secure: bool) -> None:
        self._directory = directory
        self._shards = shards
        self._claim = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        ports = _usual_ports(node_count, self._claim) or background.free_ports(2 * node_count)
        self._plan = [
            {"id": f"n{at + 1}", "client": f"127.0.0.1:{client}", "peer": f"127.0.0.1:{peer}",
             "host": f"h{at + 1}"}
            for at, (client, peer) in enumerate(zip(ports[:node_count], ports[node_count:], strict=True))
        ]  # fmt: skip
        for name, first in {"resp": REDIS_PORT, **({"etcd": ETCD_PORT} if has_etcd_extra() else {})}.items():
            for planned, port in zip(self._plan, _other_ports(first, node_count, ports), strict=True):
                planned[name] = f"127.0.0.1:{port}"
                ports.append(port)
        self.nodes: list[_Node] = []
        self.gateway: DemoGateway | None = None
        self.security: DemoSecurity | None = None
        if is_secure:
            from kvstore.cli.demo.secure import DemoSecurity

            self.security = DemoSecurity(directory, "demo", [planned["id"] for planned in self._plan])

    @property
    def endpoints(self) -> str:
        scheme = "" if self.security is None else "https://"
        return ",".join(scheme + node.endpoint for node in self.nodes)

    @property
    def console(self) -> str:
        return f"{'http' if self.security is None else 'https'}://{self.nodes[0].endpoint}/ui/"

    @property
    def etcd_endpoints(self) -> list[str]:
        scheme = "http://" if self.security is None else "https://"
        return [scheme + planned["etcd"] for planned in self._plan if "etcd" in planned]

    @property
    def redis_urls(self) -> list[str]:
        if self.security is None:
            return [f"redis://{planned['resp']}/0" for planned in self._plan]
        login, ca = f"default:{quote(self.security.token)}", quote(str(self.security.ca))
        return [f"rediss://{login}@{planned['resp']}/0?ssl_ca_certs={ca}" for planned in self._plan]

    def etcd_variables(self) -> dict[str, str]:
        """The variables by which etcdctl finds the cluster."""
        if not self.etcd_endpoints:
            return {}
        variables = {"ETCDCTL_ENDPOINTS": ",".join(self.etcd_endpoints)}
        if self.security is not None:
            token = self.security.token
            user = claimed_user(f"Bearer {token}", "")
            variables |= {"ETCDCTL_CACERT": str(self.security.ca), "ETCDCTL_USER": f"{user}:{token}"}
        return variables

    def __enter__(self) -> _Cluster:
        config = self._directory / "cluster.yaml"
        replication = 3 if len(self._plan) >= 3 else 1
        # `founding_s: 0` skips the search for an existing cluster, because this one is certainly new.
        text = cluster_yaml("demo", self._plan, self._shards, replication) + "timeouts: {founding_s: 0}\n"
        if self.security is not None:
            from kvstore.cli.demo.secure import SETTINGS

            text += SETTINGS
        config.write_text(text)
        try:
            for planned in self._plan:
                self.nodes.append(self._start(planned, config))
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()
        self._claim.close()

    def _start(self, planned: dict[str, str], config: Path) -> _Node:
        data = self._directory / planned["id"]
        log = self._directory / f"{planned['id']}.log"
        arguments = ["--config", str(config), "--node", planned["id"], "--data", str(data)]
        process = background.start([*NODE_COMMAND, *arguments], log)
        return _Node(planned["id"], planned["client"], log, process)

    def add_gateway(self, limit_s: float) -> None:
        """Starts the gateway, waits until it is ready, and creates its token."""
        from kvstore.cli.demo.gateway import DemoGateway

        self.gateway = DemoGateway(self._directory, self.endpoints, self.security)
        self.wait_until_ready([self.gateway], limit_s)
        self.gateway.make_token(limit_s)

    def wait_until_ready(self, started: Sequence[_Node | DemoGateway], limit_s: float) -> float:
        """Returns the seconds waited. Raises Failure if a process exits or the time runs out."""
        begun = time.monotonic()
        waiting = list(started)
        while waiting:
            for node in waiting:
                if node.process.poll() is not None:
                    raise _failure(node, f"{_named(node)} ended with {_exit_reason(node.process.returncode)}")
            waiting = [node for node in waiting if not _is_ready(node.endpoint)]
            if waiting and time.monotonic() - begun > limit_s:
                names = ", ".join(node.id for node in waiting)
                raise _failure(waiting[0], f"not ready after {limit_s:g} s: {names}", exit_codes.UNAVAILABLE)
            if waiting:
                time.sleep(POLL_S)
        return time.monotonic() - begun

    def wait_for_other_ports(self, limit_s: float) -> None:
        """The etcd and Redis ports may refuse calls for a moment after a node is ready."""
        deadline = time.monotonic() + limit_s
        for node, planned in zip(self.nodes, self._plan, strict=True):
            while _is_loading(planned["resp"]) or (
                "etcd" in planned and _status_of(planned["etcd"], "/health") == 503
            ):
                if time.monotonic() > deadline:
                    message = f"the etcd and Redis ports of {node.id} are not ready after {limit_s:g} s"
                    raise _failure(node, message, exit_codes.UNAVAILABLE)
                time.sleep(POLL_S)

    def watch(self) -> None:
        """Report each node that exits, until Ctrl-C. The demo goes on, because users may kill nodes on
        purpose."""
        while True:
            for node in self.nodes:
                if node.process.poll() is not None and not node.is_reported:
                    node.is_reported = True
                    output.say(f"node {node.id} ended with {_exit_reason(node.process.returncode)}")
            time.sleep(0.2)

    def stop(self) -> None:
        if self.gateway is not None:
            self.gateway.stop()
        background.end([node.process for node in self.nodes], STOP_S)


def _tmpdir_failure(error: OSError) -> Failure:
    return Failure(
        f"{error.filename or 'TMPDIR'}: {error.strerror}",
        next_step="set TMPDIR to a directory with free space",
    )


def _named(node: _Node | DemoGateway) -> str:
    return f"node {node.id}" if isinstance(node, _Node) else "the gateway"


def _failure(node: _Node | DemoGateway, message: str, exit_code: int = exit_codes.FAILURE) -> Failure:
    lines = node.log.read_text(errors="replace").splitlines()
    # Omit stack traces, which do not help the user. With --keep the full log remains.
    messages = [line for line in lines if line and not line.startswith((" ", "Traceback"))]
    shown = "".join(f"\n  {line}" for line in messages[-LOG_TAIL_LINES:]) or "\n  (its log is empty)"
    return Failure(f"{message}; log of {node.id}:{shown}", exit_code)


def _exit_reason(code: int) -> str:
    return f"signal {signal.Signals(-code).name}" if code < 0 else f"exit code {code}"


def _is_ready(endpoint: str) -> bool:
    return _status_of(endpoint, "/readyz") == 200


def _is_loading(redis_address: str) -> bool:
    with suppress(OSError), socket.create_connection(split_address(redis_address), 1.0) as connection:
        connection.sendall(b"PING\r\n")
        return connection.recv(4096).startswith(b"-LOADING")
    return False


def _status_of(endpoint: str, path: str) -> int | None:
    try:
        return request_once(split_address(endpoint), path, 1.0).status
    except OSError:
        return None


def _usual_ports(node_count: int, claim: socket.socket) -> list[int]:
    """Returns the default client ports followed by the peer ports, or an empty list if one is taken."""
    found = [first + at for first in (CLIENT_PORT, PEER_PORT) for at in range(node_count)]
    return found if background.try_claim(found, claim) else []


def _other_ports(first: int, node_count: int, taken: list[int]) -> list[int]:
    """Only the demo that has the default client ports may take the usual ones, from `first` on. `taken` are
    not listened on yet."""
    usual = [first + at for at in range(node_count)]
    if taken[0] == CLIENT_PORT and background.are_free(usual):
        return usual
    return [port for port in background.free_ports(node_count + len(taken)) if port not in taken][:node_count]
