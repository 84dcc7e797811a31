"""Requests a minute of the gateway beside nginx, or beside another commit.

    python -m tests.bench.gateway_rate [--against 4604a584] [--nodes 3 --shards 4]
    python -m tests.bench.gateway_rate --revision 4604a584

The first runs one and two workers. Requests come in turn from 10,000 clients, whose addresses a trusted proxy
gives in X-Forwarded-For. Each has a limit that it does not reach. `local` counts in a sliding log in each
worker (`address_limit`), and `shared` in one in a store of `--nodes`, which is asked for every request. nginx
has no sliding window, and counts by `limit_req`. Load, backend and store share the cores with the proxy. With
`--against`, two workers of this tree and of that commit take turns, each with a store of its own tree.

The second sends plain requests, without authentication and limits, to this tree's gateway and to that of the
commit. Both run at the same time on one core, so that a change of the machine's speed hits both. All write an
access log. A run with an answer outside 2xx is void. Needs wrk and nginx.
"""

import argparse
import os
import re
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

from chaos.targets.local import free_ports
from kvstore.client import Client
from tests.bench.gateway_compare import run_wrk
from tests.bench.processes import cpu_s
from tests.programs.running import eventually
from tests.support.gateway_process import exchange
from tests.support.local_cluster import LocalCluster
from tests.support.releases import released

ROOT = Path(__file__).parents[2]
CLIENTS = 10_000
LIMIT = "1000/minute"
MARK_PER_MINUTE = 1_000_000
COUNTINGS = ("local", "shared")
WARM_UP_S = 4
"""Opens the connections to backend and store, and creates the counters."""

_CLIENTS_LUA = f"""
local requests, turn = {{}}, 0
function init()
  for n = 0, {CLIENTS - 1} do
    local address = string.format("10.0.%d.%d", math.floor(n / 256), n % 256)
    requests[n] = wrk.format(nil, nil, {{["X-Forwarded-For"] = address}})
  end
end
function request()
  turn = (turn + 1) % {CLIENTS}
  return requests[turn]
end
function done(summary, latency)
  print(summary.requests, summary.duration, latency:percentile(99))
end
"""
_NGINX = """
worker_processes {workers}; daemon off; pid {port}.pid; error_log stderr;
events {{ worker_connections 4096; }}
http {{
  access_log {log}; keepalive_requests 1000000000;
  limit_req_zone $http_x_forwarded_for zone=clients:16m rate=1000r/m;
  upstream backend {{ server 127.0.0.1:{backend}; keepalive 256; keepalive_requests 1000000000; }}
  server {{ listen 127.0.0.1:{port} reuseport; location / {{ {action} }} }}
}}
"""
ANSWER = f'return 200 "{"x" * 64}";'
_PASS_ON = (
    "limit_req zone=clients burst=1000 nodelay; "
    'proxy_pass http://backend; proxy_http_version 1.1; proxy_set_header Connection "";'
)


def main() -> None:
    parser = argparse.ArgumentParser(description="Requests a minute beside nginx.")
    parser.add_argument("--seconds", type=int, help="of each run (default: 7, or 2 beside a commit)")
    parser.add_argument("--connections", type=int, default=64)
    parser.add_argument("--revision", metavar="COMMIT", help="compare the cost of a plain request instead")
    parser.add_argument("--against", metavar="COMMIT", help="compare the rates with those of a commit")
    parser.add_argument("--rounds", type=int, help="default: 12 with --revision, 5 with --against")
    parser.add_argument("--nodes", type=int, default=1, help="of the store")
    parser.add_argument("--shards", type=int, default=1)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        with nginx(directory, 1, ANSWER, "off", backend=1) as backend:
            rates = compare_trees if options.against else compare_nginx
            (compare_revision if options.revision else rates)(directory, backend, options)
    print(f"{os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}")


def compare_nginx(directory: Path, backend: int, options: argparse.Namespace) -> None:
    def per_minute(port: int) -> float:
        load(directory, port, options.connections, WARM_UP_S)
        return load(directory, port, options.connections, options.seconds or 7)[0]

    print(f"requests a minute of {CLIENTS:,} clients; the mark is {MARK_PER_MINUTE:,}")
    for workers in (1, 2):
        with nginx(directory, workers, _PASS_ON, "access.log", backend) as port:
            theirs = per_minute(port)
        print(f"{workers} worker(s)  nginx   {theirs:12,.0f}", flush=True)
        for counting in COUNTINGS:
            with limiting(directory, ROOT, backend, workers, counting, options) as (port, _):
                ours = per_minute(port)
            ratios = f"{ours / theirs:.2f} of nginx, {ours / MARK_PER_MINUTE:.2f} of the mark"
            print(f"{workers} worker(s)  {counting:7} {ours:12,.0f}  {ratios}", flush=True)


def compare_trees(directory: Path, backend: int, options: argparse.Namespace) -> None:
    trees = {"this tree": ROOT, options.against: tree_of(options.against, directory)}
    for counting in COUNTINGS:
        runs: dict[str, list[tuple[float, ...]]] = {name: [] for name in trees}
        with ExitStack() as stack:
            running = {
                name: stack.enter_context(limiting(directory, tree, backend, 2, counting, options))
                for name, tree in trees.items()
            }
            for port, _ in running.values():
                load(directory, port, options.connections, WARM_UP_S)
            for _ in range(options.rounds or 5):
                for name, (port, pids) in running.items():
                    before_s = sum(map(cpu_s, pids))
                    rate, p99_ms, count = load(directory, port, options.connections, options.seconds or 2)
                    runs[name].append((rate, p99_ms, (sum(map(cpu_s, pids)) - before_s) * 1e6 / count))
        for name, own in runs.items():
            rate, p99_ms, cost_us = map(statistics.median, zip(*own, strict=True))
            print(f"{counting:7} {name:10} {rate:10,.0f} a minute  p99 {p99_ms:5.1f} ms  {cost_us:4.0f} us")
        ratio = statistics.median(ours[0] / theirs[0] for ours, theirs in zip(*runs.values(), strict=True))
        print(f"{counting:7} {ratio:.2f} times {options.against}", flush=True)


def load(directory: Path, port: int, connections: int, seconds: int) -> tuple[float, float, int]:
    """Sends the clients' requests. Returns their rate a minute, their p99 in ms, and their number."""
    (script := directory / "clients.lua").write_text(_CLIENTS_LUA)
    output = run_wrk(f"-d{seconds}s", f"-c{connections}", "-s", str(script), f"http://127.0.0.1:{port}/x")
    count, took_us, p99_us = map(int, output.split()[-3:])
    return count * 60e6 / took_us, p99_us / 1000, count


@contextmanager
def limiting(
    directory: Path, tree: Path, backend: int, workers: int, counting: str, options: argparse.Namespace
) -> Iterator[tuple[int, list[int]]]:
    """Runs a gateway that limits each client. Yields its port, and all process ids, the store's too."""
    with ExitStack() as stack:
        limit, pids = f"address_limit: {LIMIT}", []
        if counting == "shared":
            place = Path(tempfile.mkdtemp(dir=directory))
            cluster = stack.enter_context(LocalCluster(place, options.nodes, options.shards))
            cluster.python_path = [tree]
            cluster.start()
            cluster.wait_until_served(120)
            with Client(cluster.client["n1"]) as client:
                client.fetch("PUT", "/v1/limits/policies/clients", {"by": "ip", "rate": LIMIT})
            limit, pids = f"store: {[*cluster.client.values()]}", [*map(cluster.pid, cluster.names)]
        more = f"trusted_proxies: [127.0.0.1]\n{limit}"
        port, pid = stack.enter_context(gateway(directory, tree, backend, workers, more))
        children = subprocess.run(["pgrep", "-P", str(pid)], capture_output=True, check=False).stdout
        yield port, [*pids, pid, *map(int, children.split())]
        if "did not answer" in (directory / f"{port}.err").read_text():
            raise SystemExit("void: the gateway counted alone, because the store was late")


def tree_of(revision: str, directory: Path) -> Path:
    return released(revision, Path(tempfile.mkdtemp(dir=directory)))


def compare_revision(directory: Path, backend: int, options: argparse.Namespace) -> None:
    earlier = tree_of(options.revision, directory)

    def cost_us(port: int, pid: int, seconds: int) -> float:
        before_s = cpu_s(pid)
        output = run_wrk(f"-c{options.connections}", f"-d{seconds}s", f"http://127.0.0.1:{port}/x")
        return (cpu_s(pid) - before_s) * 1e6 / int(re.search(r"(\d+) requests in", output)[1])

    with ExitStack() as stack:
        trees = {"this tree": ROOT, options.revision: earlier}
        running = {name: stack.enter_context(gateway(directory, trees[name], backend)) for name in trees}
        for _, pid in running.values():
            for thread in os.listdir(f"/proc/{pid}/task"):
                os.sched_setaffinity(int(thread), {0})
        pool = stack.enter_context(ThreadPoolExecutor(2))

        def costs_us(seconds: int) -> dict[str, float]:
            return dict(
                zip(trees, pool.map(lambda each: cost_us(*each, seconds), running.values()), strict=True)
            )

        costs_us(1)
        ratios = []
        for _ in range(options.rounds or 12):
            costs = costs_us(options.seconds or 2)
            ratios.append(costs["this tree"] / costs[options.revision])
            print("  ".join(f"{name} {costs[name]:.1f} us" for name in trees), flush=True)
    spread = f"from {min(ratios):.3f} to {max(ratios):.3f}"
    print(f"this tree / {options.revision}: median {statistics.median(ratios):.3f}, {spread}")


@contextmanager
def nginx(directory: Path, workers: int, action: str, log: str, backend: int) -> Iterator[int]:
    [port] = free_ports(1)
    file = directory / f"{port}.conf"
    file.write_text(_NGINX.format(workers=workers, port=port, backend=backend, log=log, action=action))
    with started(["nginx", "-e", "stderr", "-p", str(directory), "-c", str(file)], directory, port, port):
        yield port


@contextmanager
def gateway(
    directory: Path, tree: Path, backend: int, workers: int = 1, more: str = ""
) -> Iterator[tuple[int, int]]:
    """Runs the gateway of the source tree `tree`. Yields its port and its process id."""
    port, admin = free_ports(2)
    file = directory / f"{port}.yaml"
    file.write_text(
        f"listen: 127.0.0.1:{port}\nadmin: 127.0.0.1:{admin}\n{more}\n"
        f"backends: {{b: {{urls: ['http://127.0.0.1:{backend}'], concurrent: 1000}}}}\n"
        "routes: [{match: /*, backend: b, auth: none}]\n"
    )
    command = [sys.executable, "-m", "kvstore.gateway", "--config", str(file)]
    command += ["--workers", str(workers)] if workers > 1 else []
    with started(command, directory, port, admin, cwd=tree) as process:
        yield port, process.pid
        process.kill()  # its workers then stop without waiting for load balancers


@contextmanager
def started(
    command: list[str], directory: Path, port: int, ready_port: int, cwd: Path | None = None
) -> Iterator[subprocess.Popen[bytes]]:
    errors = directory / f"{port}.err"
    with (directory / f"{port}.out").open("wb") as out, errors.open("wb") as err:
        # With -m, Python imports from the working directory first, but a gateway's workers do not.
        environment = os.environ | {"PYTHONPATH": str(cwd or "")}
        process = subprocess.Popen(command, stdout=out, stderr=err, cwd=cwd, env=environment)
    try:
        eventually(lambda: process.poll() is not None or exchange(ready_port, "GET", "/readyz", {})[0] == 200)
        if process.poll() is not None:
            raise SystemExit(errors.read_text())
        yield process
    finally:
        process.terminate()
        process.wait()


if __name__ == "__main__":
    main()
