"""Requests a minute of the gateway beside nginx, and its processor time per request beside another commit.

    python -m tests.bench.gateway_rate
    python -m tests.bench.gateway_rate --revision 097fbee5

The first runs one and two workers. Requests come in turn from 10,000 clients, whose addresses a trusted proxy
gives in X-Forwarded-For. Each has a limit that it does not reach. `local` counts in a sliding log in each
worker (`address_limit`), and `shared` in one in a store of one node, which is asked for every request. nginx
has no sliding window, and counts by `limit_req`. Load, backend and store share the cores with the proxy.

The second sends plain requests, without authentication and limits, to this tree's gateway and to that of the
commit. Both run at the same time on one core, so that a change of the machine's speed hits both. All write an
access log. A run with an answer outside 2xx is void. Needs wrk and nginx.
"""

from __future__ import annotations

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
from tests.bench.gateway_compare import run_wrk, wait_until
from tests.bench.processes import cpu_s
from tests.support.gateway_process import exchange
from tests.support.local_cluster import served_cluster

ROOT = Path(__file__).parents[2]
CLIENTS = 10_000
LIMIT = "1000/minute"
MARK_PER_MINUTE = 1_000_000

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
_ANSWER = f'return 200 "{"x" * 64}";'
_PASS_ON = (
    "limit_req zone=clients burst=1000 nodelay; "
    'proxy_pass http://backend; proxy_http_version 1.1; proxy_set_header Connection "";'
)


def main() -> None:
    parser = argparse.ArgumentParser(description="Requests a minute beside nginx.")
    parser.add_argument("--seconds", type=int, help="of each run (default: 7, or 2 with --revision)")
    parser.add_argument("--connections", type=int, default=64)
    parser.add_argument("--revision", metavar="COMMIT", help="compare the cost of a plain request instead")
    parser.add_argument("--rounds", type=int, default=12, help="with --revision")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        with nginx(directory, 1, _ANSWER, "off", backend=1) as backend:
            (compare_revision if options.revision else compare_rates)(directory, backend, options)
    print(f"{os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}")


def compare_rates(directory: Path, backend: int, options: argparse.Namespace) -> None:
    script = directory / "clients.lua"
    script.write_text(_CLIENTS_LUA)

    def per_minute(port: int) -> float:
        load = f"-c{options.connections}", "-s", str(script), f"http://127.0.0.1:{port}/x"
        run_wrk("-d1s", *load)  # opens the connections to backend and store
        output = run_wrk(f"-d{options.seconds or 7}s", *load)
        return 60 * float(re.search(r"Requests/sec:\s*([\d.]+)", output)[1])

    with served_cluster(directory / "cluster", nodes=1, shards=1) as cluster:
        [store] = cluster.client.values()
        with Client(store) as client:
            client.fetch("PUT", "/v1/limits/policies/clients", {"by": "ip", "rate": LIMIT})
        print(f"requests a minute of {CLIENTS:,} clients; the mark is {MARK_PER_MINUTE:,}")
        for workers in (1, 2):
            with nginx(directory, workers, _PASS_ON, "access.log", backend) as port:
                theirs = per_minute(port)
            print(f"{workers} worker(s)  nginx   {theirs:12,.0f}", flush=True)
            for name, limit in (("local", f"address_limit: {LIMIT}"), ("shared", f"store: ['{store}']")):
                more = f"trusted_proxies: [127.0.0.1]\n{limit}"
                with gateway(directory, ROOT, backend, workers, more) as (port, _):
                    ours = per_minute(port)
                if "did not answer" in (directory / f"{port}.err").read_text():
                    raise SystemExit("void: the gateway counted alone, because the store was late")
                ratios = f"{ours / theirs:.2f} of nginx, {ours / MARK_PER_MINUTE:.2f} of the mark"
                print(f"{workers} worker(s)  {name:7} {ours:12,.0f}  {ratios}", flush=True)


def compare_revision(directory: Path, backend: int, options: argparse.Namespace) -> None:
    (earlier := directory / "earlier").mkdir()
    archive = subprocess.check_output(["git", "archive", options.revision, "kvstore"], cwd=ROOT)
    subprocess.run(["tar", "x"], input=archive, cwd=earlier, check=True)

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
        for _ in range(options.rounds):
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
    # With -m, Python imports from the working directory first.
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
        process = subprocess.Popen(command, stdout=out, stderr=err, cwd=cwd)
    try:
        wait_until(lambda: process.poll() is not None or exchange(ready_port, "GET", "/readyz", {})[0] == 200)
        if process.poll() is not None:
            raise SystemExit(errors.read_text())
        yield process
    finally:
        process.terminate()
        process.wait()


if __name__ == "__main__":
    main()
