"""Bursts of large writes on real nodes."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import grpc
import pytest

from chaos.targets.local import LocalCluster
from chaos.workloads.burst import Burst
from kvstore.base.config import split_address
from kvstore.ports.etcd.api.messages import pb
from tests.support.busy_cluster import busy
from tests.support.real_redis import RespPeer
from tests.support.redis_nodes import wait_until_answering


@pytest.mark.slow
def test_a_write_that_is_refused_for_overload_never_appears(tmp_path: Path) -> None:
    async def run(cluster: LocalCluster) -> list[str]:
        async with busy(cluster, clients=2, workload="burst") as load, asyncio.timeout(60):
            while Burst().doubts(load.history.operations):
                await load.acknowledge(10)
        return load.contradictions()

    with LocalCluster(tmp_path, shards=1) as cluster:
        cluster.start()
        cluster.wait_until_served(60)
        assert asyncio.run(run(cluster)) == []


@pytest.mark.slow
def test_a_burst_on_all_ports_is_served_or_refused_by_name_and_gives_the_budget_back(tmp_path: Path) -> None:
    settings, value = (
        {"limits": {"requests_bytes_max": 32 << 20}, "timeouts": {"request_s": 60}},
        bytes(1 << 20),
    )

    def ask(method: str, path: str, body: bytes | None = None) -> tuple[int, str]:
        with closing(HTTPConnection(cluster.client["n1"], timeout=90)) as connection:
            connection.request(method, path, body)
            answer = connection.getresponse()
            return answer.status, answer.read().decode()

    def by_http() -> str:
        status, text = ask("PUT", "/v1/kv/k", value)
        return "OK" if status < 300 else text

    def by_redis() -> str:
        with closing(RespPeer(split_address(cluster.redis["n1"]), wait_s=90)) as peer:
            [(kind, text)] = peer.exchange([[b"SET", b"k", value]])
        return "OK" if kind == "+" else str(text)

    def by_grpc() -> str:
        try:
            put(pb.PutRequest(key=b"k", value=value).SerializeToString(), timeout=90)
        except grpc.RpcError as error:
            return error.details()
        return "OK"

    with LocalCluster(tmp_path, 1, 2, settings, etcd=True, redis=True) as cluster:
        cluster.start()
        cluster.wait_until_served(60)
        wait_until_answering(cluster.redis["n1"])
        with grpc.insecure_channel(cluster.etcd["n1"]) as channel, ThreadPoolExecutor(300) as pool:
            put, ways = channel.unary_unary("/etcdserverpb.KV/Put"), [by_http, by_redis, by_grpc]
            # The calls of gRPC come last, when the others have usually filled the budget.
            outcomes = list(pool.map(lambda way: way(), [by_http, by_redis] * 120 + [by_grpc] * 60))
            # etcd's clients compare the text exactly. The metric below shows that the budget refused them.
            unnamed = {each for each in outcomes if "requests_bytes_max" not in each}
            assert unnamed <= {"OK", "etcdserver: too many requests"}
            assert "OK" in outcomes
            assert [way() for way in ways] == ["OK"] * 3
        samples = dict(line.rsplit(" ", 1) for line in ask("GET", "/metrics")[1].splitlines())
        names = (
            "kv_request_budget_used_bytes",
            "kv_request_budget_waiting",
            "kv_request_budget_refused_total",
        )
        assert [float(samples[name]) for name in names] == [0, 0, len(outcomes) - outcomes.count("OK")]
