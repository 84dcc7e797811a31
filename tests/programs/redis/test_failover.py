"""Clients find a node through Sentinel, without a balancer. `-s` prints how long each one paused."""

import os
import sys
import threading
import time
from collections import defaultdict
from contextlib import ExitStack, suppress
from functools import partial
from itertools import pairwise
from pathlib import Path
from urllib.request import urlopen

import celery.exceptions
import pytest
import redis

from chaos.targets.local import PROJECT
from kvstore.base.config import split_address
from tests.programs import installed
from tests.programs.redis import failover
from tests.programs.running import WAIT_S, Program, eventually
from tests.support.certificates import Certificates
from tests.support.local_cluster import kvctl, served_cluster
from tests.support.redis_nodes import redis_cluster

pytestmark = [pytest.mark.programs, pytest.mark.timeout(1200)]

HERE = Path(__file__).parent
MASTER = "target"
APPENDING = ("redis-py", "ioredis", "node-redis", "bullmq-queue", "bullmq-worker", "go-redis", "jedis")
CLIENTS = (*APPENDING, "django-redis")


def patiently(find):
    def attempt():
        with suppress(redis.RedisError, celery.exceptions.TimeoutError, celery.exceptions.OperationalError):
            return find()

    return eventually(attempt)


def add_user(cluster, name, *grants):
    kvctl(cluster, "role", "set", name, *grants).check_returncode()
    return kvctl(cluster, "user", "add", name, "--role", name).stdout.strip()


def agreed_master(cluster, **options):
    def ask(address):
        with redis.Redis(*split_address(address), **options) as client:
            state = client.sentinel_masters()[MASTER]
            return not state["is_sdown"] and f"{state['ip']}:{state['port']}"

    def find():
        named = set(map(ask, cluster.redis.values()))
        return next((name for name, address in cluster.redis.items() if named == {address}), None)

    return patiently(find)


class Progress:
    """The numbers that each client has printed, and when."""

    def __init__(self):
        self.numbers, self.times = defaultdict(list), defaultdict(list)

    def follow(self, program):
        for line in program.all_lines():
            name, number = line.split()
            self.numbers[name].append(int(number))
            self.times[name].append(time.monotonic())

    def wait_for_more(self):
        goals = {name: len(self.times[name]) + 5 for name in CLIENTS}
        for name, goal in goals.items():
            eventually(lambda name=name, goal=goal: len(self.times[name]) >= goal)

    def longest_pause_s(self, name, since):
        return max(b - a for a, b in pairwise([since, *(at for at in self.times[name] if at > since)]))


def celery_pauses_s(app, held_by, fail):
    """One worker is inside a task, with more in its queue, and the other is idle. Neither is between its
    BRPOP and its note of the task, where Celery loses a task with any Redis."""

    def send(queue, *arguments):
        return patiently(lambda: app.send_task("echo", arguments, queue=queue))

    def seconds_until(result, number):
        assert patiently(partial(result.get, timeout=1)) == number
        return time.monotonic() - began

    assert patiently(partial(send("idle", 1).get, timeout=1)) == 1
    running = send("busy", 2, str(held_by))
    eventually(held_by.exists)
    queued = send("busy", 3)
    began = time.monotonic()
    fail()
    held_by.rename(f"{held_by}.over")
    pauses_s = {"celery-idle": seconds_until(send("idle", 4), 4)}
    return pauses_s | {"celery-busy": max(seconds_until(running, 2), seconds_until(queued, 3))}


def test_clients_go_on_and_lose_nothing_while_each_node_is_killed_and_frozen(tmp_path):
    python = [sys.executable, "-m", failover.__name__]
    jedis = installed.maven("redis.clients:jedis:5.2.0")
    commands = {
        "python": [*python, "clients"],
        "node": ["node", HERE / "failover.js"],
        "go": [installed.go_failover()],
        "java": ["java", "-XX:TieredStopAtLevel=1", "-cp", jedis, HERE / "Failover.java"],
    }
    variables = os.environ | {
        "NODE_PATH": str(installed.npm(*installed.BULLMQ, "redis@6.4.0")),
        "C_FORCE_ROOT": "1",
    }
    with redis_cluster(tmp_path / "nodes") as cluster, ExitStack() as stack:

        def start(name, command, token):
            words = [*command, MASTER, token, *cluster.redis.values()]
            return stack.enter_context(Program(words, tmp_path / f"{name}.log", cwd=PROJECT, env=variables))

        token = add_user(cluster, "plain", "redis 0", "redis 1")
        celery_token = add_user(cluster, "celery", "redis 0", "redis-pubsub")
        kvctl(cluster, "auth", "enable").check_returncode()
        agreed_master(cluster, password=token)
        progress = Progress()
        for name, command in commands.items():
            threading.Thread(target=progress.follow, args=[start(name, command, token)], daemon=True).start()
        for queue in ("idle", "busy"):
            start(queue, [*python, queue], celery_token)
        settings = failover.settings_of(MASTER, celery_token, *cluster.redis.values())
        app = stack.enter_context(failover.celery_app(settings))

        for fail, mend in ((cluster.kill, cluster.start), (cluster.pause, cluster.resume)):
            spared = set(cluster.names)
            while spared:
                progress.wait_for_more()
                name, began = agreed_master(cluster, password=token), time.monotonic()
                pauses_s = celery_pauses_s(app, tmp_path / f"held-{began}", partial(fail, name))
                progress.wait_for_more()
                pauses_s |= {each: progress.longest_pause_s(each, began) for each in CLIENTS}
                print(fail.__name__, name, *(f"{each}={seconds:.1f}" for each, seconds in pauses_s.items()))
                spared.discard(name)
                mend(name)
                eventually(partial(urlopen, f"http://{cluster.client[name]}/readyz", timeout=WAIT_S)).close()

        for name in APPENDING:
            printed = set(progress.numbers[name])
            stored = partial(settings["redis"].lrange, name, 0, -1)
            patiently(lambda printed=printed, stored=stored: printed <= {*map(int, stored())})
        keys = [f":1:{number}" for number in progress.numbers["django-redis"]]
        with redis.Redis(*split_address(cluster.redis["n1"]), db=1, password=token) as cache:
            assert patiently(lambda: cache.exists(*keys)) == len(keys)


def test_a_machine_with_tls_and_several_cores_is_one_sentinel_and_is_replaced_when_it_stops(tmp_path):
    files = Certificates(tmp_path / "tls").node("n1")
    tls = {"client": {"certificate": files.certificate, "key": files.key}, "allow_plain": True}
    options = {"ssl": True, "ssl_ca_certs": files.ca, "socket_timeout": WAIT_S}
    with served_cluster(tmp_path / "nodes", shards=2, redis=True, cores=2, settings={"tls": tls}) as cluster:
        cluster.wait_for_cores()
        old = agreed_master(cluster, **options)
        others = [split_address(address) for name, address in cluster.redis.items() if name != old]
        sentinel = redis.Sentinel(others, min_other_sentinels=2, sentinel_kwargs=options)
        client = sentinel.master_for(MASTER, **options)
        assert patiently(lambda: client.set("before", 1))
        assert len(sentinel.sentinels[0].sentinel_sentinels(MASTER)) == 2
        with ExitStack() as stack:
            listeners = [stack.enter_context(each.pubsub()) for each in sentinel.sentinels * 4]
            for listener in listeners:
                listener.subscribe("+switch-master")
                assert eventually(listener.get_message)["type"] == "subscribe"
            assert cluster.stop(old) == 0
            for listener in listeners:
                _, host, port, *_ = eventually(listener.get_message)["data"].decode().split()
                assert f"{host}:{port}" == cluster.redis[old]
        assert patiently(lambda: client.get("before")) == b"1"
