"""redis-cli and redis-benchmark."""

import csv
import os
import pty
import select

from tests.programs.redis.servers import flags_of, redis_cli
from tests.programs.running import WAIT_S, Program, eventually, output_of


def test_redis_cli_runs_commands_imports_scans_and_subscribes(server):
    def cli(*arguments, given=""):
        return redis_cli(server.address, *arguments, given=given)

    with Program(["redis-cli", *flags_of(server.address), "SUBSCRIBE", "news"]) as subscriber:
        assert subscriber.lines(3) == ["subscribe", "news", "1"]
        imported = cli("--pipe", given="".join(f"SET key:{number} {number}\r\n" for number in range(2000)))
        assert imported[-1] == "errors: 0, replies: 2000"
        assert cli("HSET", "user", "name", "Ann", "city", "Oslo") == ["2"]

        server.disturb()

        assert cli(given="MULTI\nINCR key:7\nRPUSH jobs a b\nEXEC\n") == ["OK", "QUEUED", "QUEUED", "8", "2"]
        assert cli("PUBLISH", "news", "hello") == ["1"]
        assert subscriber.lines(3) == ["message", "news", "hello"]
    assert cli("-3", "--json", "HGETALL", "user") == ['{"name":"Ann","city":"Oslo"}']
    assert cli("-n", "1", "DBSIZE") == ["0"]
    assert sorted(cli("--scan", "--pattern", "key:199?")) == [f"key:{number}" for number in range(1990, 2000)]
    assert "Sampled 2002 keys in the keyspace!" in cli("--bigkeys")
    assert any(line.startswith("2000 strings with") for line in cli("--memkeys"))


def test_redis_cli_works_at_a_terminal(server):
    """There it first asks for the documentation of all commands."""
    ours, theirs = pty.openpty()
    shown = bytearray()

    def shows(text):
        while select.select([ours], [], [], 0)[0]:
            shown.extend(os.read(ours, 4096))
        return text in shown

    variables = os.environ | {"TERM": "dumb", "REDISCLI_HISTFILE": "/dev/null"}
    command = ["sh", "-c", f'exec redis-cli "$@" <>{os.ttyname(theirs)} >&0', "-", *flags_of(server.address)]
    with open(ours), open(theirs), Program(command, env=variables) as program:
        eventually(lambda: shows(f"{server.address}> ".encode()))
        server.disturb()
        os.write(ours, b"INCRBY visits 41\n")
        eventually(lambda: shows(b"(integer) 41"))
        os.write(ours, b"exit\n")
        assert program.process.wait(WAIT_S) == 0


def test_redis_benchmark_runs_all_its_tests_and_no_increment_counts_twice(server, tmp_path):
    benchmark = ["redis-benchmark", *flags_of(server.address), "--csv", "-c", "8"]
    rows = list(csv.DictReader(output_of(*benchmark, "-n", "100", "-P", "4").splitlines()))
    assert len(rows) >= 20
    assert all(float(row["rps"]) > 0 for row in rows)

    # It ends with an error at the first reply that is one.
    with Program([*benchmark, "-n", "2000", "INCR", "count"], log=tmp_path / "errors") as program:
        eventually(lambda: redis_cli(server.address, "EXISTS", "count") == ["1"])
        server.disturb()
        assert program.process.wait(WAIT_S) == 0
    assert (tmp_path / "errors").read_text() == ""
    assert redis_cli(server.address, "GET", "count") == ["2000"]
