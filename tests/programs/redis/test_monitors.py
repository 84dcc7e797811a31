"""redis_exporter and asynq's Inspector."""

from urllib.request import urlopen

import pytest
import redis

from chaos.targets.local import free_ports
from tests.programs import installed
from tests.programs.running import WAIT_S, Program, eventually

pytestmark = pytest.mark.programs

AVERAGE_TTL = 'redis_db_avg_ttl_seconds{db="db0"}'


def test_redis_exporter_reports_the_keys_and_no_error(server, tmp_path):
    with redis.from_url(server.url) as client:
        client.mset({f"key:{number}": number for number in range(3000)})
        client.set("session", 1, ex=1000)
        client.execute_command("SELECT", 5)
        client.rpush("jobs", "a", "b")
    address, log = f"127.0.0.1:{free_ports(1)[0]}", tmp_path / "exporter.log"
    options = [f"-redis.addr={server.address}", f"-web.listen-address={address}", "-check-keys=db5=jobs"]
    expected = {
        "redis_up": 1,
        'redis_exporter_last_scrape_error{err=""}': 0,
        'redis_db_keys{db="db0"}': 3001,
        'redis_db_keys_expiring{db="db0"}': 1,
        'redis_db_keys{db="db1"}': 0,
        'redis_db_keys{db="db5"}': 1,
        'redis_key_size{db="db5",key="jobs"}': 2,
    }

    def scrape():
        with urlopen(f"http://{address}/metrics", timeout=WAIT_S) as answer:
            lines = [line.rpartition(" ") for line in answer.read().decode().splitlines() if line[0] != "#"]
        found = {name: float(value) for name, _, value in lines}
        assert found["redis_up"] == 1
        # Redis learns the average TTL from samples, ten times a second.
        return expected.items() <= found.items() and found[AVERAGE_TTL] and found

    with Program(["prometheus-redis-exporter", *options, f"-connection-timeout={WAIT_S}s"], log):
        eventually(scrape)
        server.disturb()
        found = eventually(scrape)
    assert 0 < found[AVERAGE_TTL] <= 1000
    # The kernel divides the time by samples, so either part can be 0 in a young process.
    assert found["redis_cpu_user_seconds_total"] + found["redis_cpu_sys_seconds_total"] > 0
    for name in ("memory_used_bytes", 'commands_total{cmd="mset"}'):
        assert found[f"redis_{name}"] > 0
    assert "redis_slowlog_length" in found
    assert "level=error" not in log.read_text()


def test_asynqs_inspector_sees_queues_tasks_and_their_memory(server):
    with Program([installed.inspector(), server.address]) as program:
        assert program.lines(1) == ["enqueued"]
        server.disturb()
        print(file=program.process.stdin, flush=True)
        counts, memory_bytes, deleted = program.lines(3)
    assert (counts, deleted) == ("[default] 10 1", "11 11")
    assert 11_000 < int(memory_bytes) < 22_000
