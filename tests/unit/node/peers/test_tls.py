"""TLS between nodes: which peers are accepted, and what both sides log about a refusal."""

import logging
from pathlib import Path

import pytest

from kvstore.base.runtime.protocols import Lane
from kvstore.types import NodeId
from tests.support.certificates import Certificates
from tests.support.http_socket import until
from tests.unit.node.peers.linked_nodes import N1, N2, Node, running, speaking


@pytest.fixture
def made(tmp_path: Path) -> Certificates:
    return Certificates(tmp_path / "certs")


def is_encrypted(node: Node, peer: NodeId) -> bool:
    ws = node.links._out[peer][Lane.CONTROL].socket
    return ws is not None and ws.get_extra_info("ssl_object") is not None


@pytest.mark.slow
async def test_frames_of_any_size_go_both_ways(made: Certificates) -> None:
    a, b = speaking(N1, made.node("n1")), speaking(N2, made.node("n2"))
    async with running(a, b):
        await until(lambda: a.links.is_connected(N2) and b.links.is_connected(N1))
        assert is_encrypted(a, N2)
        assert is_encrypted(b, N1)
        sent = [bytes([size % 256]) * size for size in (1, 20_000, 3_000_000, 5)]
        for frame in sent:
            assert a.links.send(N2, Lane.APPEND, frame)
            assert b.links.send(N1, Lane.APPEND, frame)
        await until(lambda: len(a.frames) == len(b.frames) == len(sent))
        assert [frame for *_, frame in a.frames] == [frame for *_, frame in b.frames] == sent


async def refused(a: Node, b: Node, caplog: pytest.LogCaptureFixture) -> tuple[str, str]:
    """The messages that both sides log about the refusal."""
    with caplog.at_level(logging.WARNING):
        async with running(a, b):
            await until(lambda: N2 in a.links.problems and N1 in b.links.problems)
            assert not a.links.is_connected(N2)
            assert not b.links.is_connected(N1)
            assert not a.hellos
            return a.links.problems[N2], b.links.problems[N1]


async def test_a_certificate_of_another_authority_is_refused_on_both_sides(
    made: Certificates, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    strange = Certificates(tmp_path / "strange")
    messages = await refused(speaking(N1, made.node("n1")), speaking(N2, strange.node("n2")), caplog)
    assert all("its certificate is refused: " in each for each in messages)


@pytest.mark.slow
async def test_another_nodes_certificate_is_refused_on_both_sides(
    made: Certificates, caplog: pytest.LogCaptureFixture
) -> None:
    messages = await refused(speaking(N1, made.node("n1")), speaking(N2, made.node("n3")), caplog)
    expected = "node n2 shows another certificate than that of kvstore://demo/n2: kvstore://demo/n3"
    assert expected in messages[0]
    assert expected in messages[1]


@pytest.mark.slow
async def test_a_clients_certificate_is_refused(made: Certificates, caplog: pytest.LogCaptureFixture) -> None:
    a, b = speaking(N1, made.node("n1")), speaking(N2, made.node("n2"))
    client = made.client("ann")
    assert b.links._tls is not None
    b.links._tls.shown().dialling.load_cert_chain(client.certificate, client.key)
    b.links._tls.shown().accepting.load_cert_chain(client.certificate, client.key)
    messages = await refused(a, b, caplog)
    assert "its certificate is refused: unsuitable certificate purpose" in messages[0]
    assert "that of the client 'ann'" in messages[1]


@pytest.mark.slow
@pytest.mark.parametrize(("begins", "days", "reason"), [(-9, 5, "has expired"), (2, 9, "is not yet valid")])
async def test_a_certificate_out_of_its_dates_is_refused_on_both_sides(
    made: Certificates, caplog: pytest.LogCaptureFixture, begins: int, days: int, reason: str
) -> None:
    late = made.node("n2", days=days, begins=begins)
    messages = await refused(speaking(N1, made.node("n1")), speaking(N2, late), caplog)
    assert f"its certificate is refused: certificate {reason}" in messages[0]
    assert "refuses this side's certificate" in messages[1]


async def test_plain_is_refused_where_it_is_not_allowed(
    made: Certificates, caplog: pytest.LogCaptureFixture
) -> None:
    messages = await refused(speaking(N1, made.node("n1")), Node(N2), caplog)
    assert "it speaks no TLS" in messages[0]
    assert "node n2 speaks plain, and this node only TLS" in messages[1]


@pytest.mark.slow
async def test_while_switching_over_plain_and_tls_nodes_find_each_other(made: Certificates) -> None:
    a, b = speaking(N1, made.node("n1"), takes_plain=True), Node(N2)
    async with running(a, b):
        await until(lambda: a.links.is_connected(N2) and b.links.is_connected(N1))
        assert not is_encrypted(a, N2)
    c = speaking(N2, made.node("n2"), takes_plain=True)
    a = speaking(N1, made.node("n1"))
    async with running(a, c):
        await until(lambda: a.links.is_connected(N2) and c.links.is_connected(N1))
        assert is_encrypted(a, N2)
        assert is_encrypted(c, N1)
