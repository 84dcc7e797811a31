"""Programs that count subscribers, or listen to key events."""

from pathlib import Path

import pytest

from tests.programs import installed
from tests.programs.redis.servers import redis_cli
from tests.programs.running import output_of

pytestmark = pytest.mark.programs

HERE = Path(__file__).parent
SOCKET_IO = ("socket.io@4.8.1", "socket.io-client@4.8.1", "@socket.io/redis-adapter@8.3.0", "redis@4.7.1")
SPRING_SESSION = (
    "org.springframework.session:spring-session-data-redis:3.4.3",
    "io.lettuce:lettuce-core:6.4.2.RELEASE",
    "jakarta.servlet:jakarta.servlet-api:6.0.0",
    "org.springframework:spring-web:6.2.6",
)


@pytest.mark.parametrize("adapter", ["plain", "sharded"])
def test_socket_io_finds_the_sockets_of_a_server_at_another_node(empty_nodes, adapter):
    urls = [f"redis://{address}" for address in (empty_nodes.leader(), empty_nodes.follower())]
    printed = output_of(
        "node", HERE / "socket_io.js", adapter, *urls, NODE_PATH=str(installed.npm(*SOCKET_IO))
    )
    assert printed.splitlines() == ["client0,client1 client0,client1"] * 2


def test_spring_session_learns_of_deleted_and_expired_sessions(empty_nodes, tmp_path):
    address, jars = empty_nodes.follower(), installed.maven(*SPRING_SESSION)
    output_of("javac", "-proc:none", "-cp", jars, "-d", tmp_path, HERE / "Sessions.java")
    try:
        printed = output_of("java", "-cp", f"{jars}:{tmp_path}", "Sessions", *address.split(":"))
    finally:
        assert redis_cli(address, "CONFIG", "SET", "notify-keyspace-events", "") == ["OK"]
    assert printed.splitlines() == [
        *("SessionCreatedEvent", "ann has 1", "SessionDeletedEvent"),
        *("SessionCreatedEvent", "SessionExpiredEvent"),
        *("ann has 0", "bob has 0"),
    ]
