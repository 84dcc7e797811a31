"""The tasks of Celery and RQ, and the workers that run them."""

import os
import sys
import time
from contextlib import contextmanager
from functools import cache

import redis
from celery import Celery, shared_task
from rq import get_current_job

from chaos.targets.local import PROJECT
from tests.programs.redis.servers import PATIENCE_S, url_of
from tests.programs.running import Program


def add(left, right):
    return left + right


def total(numbers):
    return sum(numbers)


def now():
    return time.time()


def fail_until_the_last_try():
    if get_current_job().retries_left:
        raise ValueError("not yet")
    return "at last"


def record(url, number):
    client_of(url).rpush("done", number)


def work_slowly(address):
    client_of(url_of(address)).rpush("begun", 1)
    time.sleep(5)
    return "done"


client_of = cache(redis.from_url)

for task in (add, total, now, record, work_slowly):
    shared_task(name=task.__name__, ignore_result=task is record)(task)


def celery_app(address):
    """`address` may be a whole URL."""
    url = address if "://" in address else f"redis://{address}/0"
    patience = {"socket_timeout": PATIENCE_S}
    return Celery(broker=url, backend=url, broker_transport_options=patience, redis_socket_timeout=PATIENCE_S)


@contextmanager
def celery_worker(address, directory):
    """Yields the application."""
    command = [sys.executable, "-m", __name__, address, "worker", "--pool", "solo", "--hostname", "w@test"]
    variables = os.environ | {"C_FORCE_ROOT": "1"}
    with Program(command, directory / "celery.log", cwd=PROJECT, env=variables), celery_app(address) as app:
        yield app


@contextmanager
def rq_worker(address, directory, *options):
    """Yields a connection."""
    command = ["setpriv", "--pdeathsig", "KILL", sys.executable, "-m", "rq.cli", "worker"]
    command += ["--url", url_of(address), *options]
    with (
        Program(command, directory / "rq.log", cwd=PROJECT, start_new_session=True),
        redis.from_url(url_of(address)) as connection,
    ):
        yield connection


if __name__ == "__main__":
    celery_app(sys.argv[1]).worker_main(sys.argv[2:])
