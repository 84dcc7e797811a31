"""Compares the first count, peek and take of a due job behind holds that an outage has extended with the
same requests for a queue whose holds have not reached their deadline:

python -m tests.bench.extended_holds [--jobs 10000] [--ttl 15] [--rounds 5]
"""

import argparse
import tempfile
import time
from pathlib import Path
from statistics import median

from chaos.targets.local import LocalCluster
from kvstore.client import Client

REQUESTS = {"count": ("GET", ""), "peek": ("GET", "/peek"), "take": ("POST", "/take")}


def hold_jobs(kv: Client, queue: str, count: int, ttl_s: int, delay_s: int) -> None:
    for _ in range(count // 250):
        kv.fetch("POST", f"/v1/queues/{queue}/batch", {"items": [{"value": "held"}] * 250})
        kv.fetch("POST", f"/v1/queues/{queue}/turn", {"take": 250, "ttl": ttl_s})
    kv.queue(queue).put("due", delay=delay_s)


def times_ms(kv: Client, queue: str) -> list[float]:
    found = []
    for method, path in REQUESTS.values():
        began = time.perf_counter()
        answer = kv.fetch(method, f"/v1/queues/{queue}{path}")
        found.append((time.perf_counter() - began) * 1000)
        if answer.get("value") != "due" and answer.get("waiting") != 1:
            print(f"wrong answer for {queue}{path}: {answer}")
    return found


def measure(job_count: int, ttl_s: int) -> dict[str, list[float]]:
    with tempfile.TemporaryDirectory() as directory, LocalCluster(Path(directory), 3, 1) as cluster:
        cluster.start()
        cluster.wait_until_served(120)
        with Client(*cluster.client.values(), timeout=60) as kv:
            hold_jobs(kv, "warm-up", 0, 0, ttl_s)
            hold_jobs(kv, "usual", job_count, 3600, ttl_s)
            hold_jobs(kv, "extended", job_count, ttl_s, ttl_s)
            for action, pause_s in ((cluster.pause, ttl_s + 1), (cluster.resume, 3)):
                for name in cluster.client:
                    action(name)
                time.sleep(pause_s)
            return {queue: times_ms(kv, queue) for queue in ("warm-up", "extended", "usual")}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for name, default in {"jobs": 10_000, "ttl": 15, "rounds": 5}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    options = parser.parse_args()
    rounds = [measure(options.jobs, options.ttl) for _ in range(options.rounds)]
    for at, request in enumerate(REQUESTS):
        extended, usual = (median(each[queue][at] for each in rounds) for queue in ("extended", "usual"))
        print(f"{request}: {extended:.2f} ms, usually {usual:.2f} ms: {extended / usual:.2f} times")


if __name__ == "__main__":
    main()
