"""The bank workload spreads leaders by hand, which must not hinder the cluster."""

import asyncio
import json

import pytest

from chaos.callers import Caller
from chaos.history import History
from chaos.targets.local import LocalCluster
from chaos.workloads.bank import JSON, Bank


@pytest.mark.slow
async def test_a_leader_can_move_away_while_the_bank_spreads_leaders(tmp_path):
    with LocalCluster(tmp_path, shards=2, settings={"placement": {"moves_max": 0}}) as cluster:
        cluster.start()
        cluster.wait_until_served()
        bank, caller = Bank(), Caller(0, cluster.client, History(None))
        await bank.set_up(caller)
        target = cluster.join()
        cluster.wait_until_served()
        while len({source := cluster.leader_of(0), successor := cluster.leader_of(1)} - {None}) < 2:
            await bank.step(caller)
        # Without the third node, the successor leads both shards.
        (idle,) = {*cluster.names} - {source, target, successor}
        cluster.kill(idle)
        connection, move = caller.connect(), json.dumps({"from": source, "to": target}).encode()
        reply = await connection.request("POST", "/v1/shards/0/move", JSON, move, 30)
        connection.close()
        assert reply.status == 202, reply.body

        first_term = cluster.get(source, "/v1/shards/0")["term"]
        while True:
            shard = cluster.get(source, "/v1/shards/0")
            if all(replica["node"] != source for replica in shard["replicas"]):
                break
            assert shard["term"] < first_term + 8, "leadership goes to and fro"
            await bank.step(caller)
            await asyncio.sleep(0.05)
        caller.close()
