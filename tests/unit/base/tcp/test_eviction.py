"""Which connection gives way at a cap that several ports share."""

import asyncio
import math
import os
import socket
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
import uvloop

from kvstore.base.http.server import HttpLimits, HttpServer
from kvstore.base.tcp.acceptor import OVERDRAFT
from kvstore.base.tcp.connection import Connection
from kvstore.base.tcp.listener import Listener, ListenerLimits


class Peer(Connection):
    """Its state is the first word of its name."""

    def __init__(self, ports, listener, name, address):
        super().__init__(listener)
        self.ports, self.name, self.address = ports, name, address

    @property
    def is_idle(self):
        self.ports.look_count += 1
        return self.name.startswith(("idle", "unused"))

    @property
    def awaits_first_request(self):
        return self.name.startswith("unused")

    def abort(self):
        self.ports.dropped.append(self.name)

    def refuse_busy(self):
        self.name = "refused"
        self.listener.linger(self)


class Ports:
    def __init__(self, **limits):
        self.now_s, self.look_count, self.dropped, self.soon = 0, 0, [], []
        self.first, self.second = Listener(ListenerLimits(**limits)), Listener(ListenerLimits())
        self.second.share_caps_with(self.first)
        self.first.loop = self.second.loop = SimpleNamespace(
            time=lambda: self.now_s, call_soon=self.soon.append
        )

    def connect(self, name, age_s=0, address="a"):
        """The ports take turns."""
        self.now_s = 100 - age_s
        peer = Peer(self, min(self.first, self.second, key=lambda each: each.accepted), name, address)
        peer.listener.admit(peer)
        peer.since_s = self.now_s
        if peer.name.startswith("slow"):
            peer.wait_for_peer()
        return peer

    def turn(self):
        while self.soon:
            self.soon.pop()()


@pytest.mark.parametrize("cap", ["connections_max", "connections_per_address_max"])
@pytest.mark.parametrize("is_one_turn", [True, False])
def test_the_order_holds_across_ports_and_spares_newcomers_and_those_in_use(cap, is_one_turn):
    ports = Ports(**{cap: 10})
    for name in (
        "busy 90",
        "idle 20",
        "idle 30",
        "slow 3",
        "slow 25",
        "unused 5",
        "idle 9",
        "slow 1",
        "unused 1",
    ):
        ports.connect(name, int(name.split()[1]))
    ports.connect("busy").refuse_busy()
    names = []
    for _ in range(8):
        names.append(ports.connect("busy").name)
        if not is_one_turn:
            ports.turn()
    assert ports.dropped == ["refused", "idle 30", "idle 20", "slow 25", "unused 5", "slow 3", "idle 9"]
    assert names == ["busy"] * 7 + ["refused"]


def test_long_idle_sessions_go_after_the_http_connections_that_are_long_idle_by_then():
    ports = Ports(connections_max=6)
    ports.second.limits = ListenerLimits(idle_s=math.inf)
    for http_s, session_s in ((20, 90), (8, 80), (1, 70)):
        ports.connect(f"idle http {http_s}", http_s)
        ports.connect(f"idle session {session_s}", session_s)
    for later_s in (0, 1, 3, 4):
        ports.connect("busy", -later_s)
        ports.turn()
    assert ports.dropped == ["idle http 20", "idle session 90", "idle http 8", "idle session 80"]


def test_half_closed_reads_go_last_and_only_after_a_while():
    ports = Ports(connections_max=3)
    for age_s in (50, 1):
        ports.connect(f"busy {age_s}", age_s).may_be_abandoned = True
    ports.connect("idle")
    assert [ports.connect("busy").name for _ in range(3)] == ["busy", "busy", "refused"]
    assert ports.dropped == ["idle", "busy 50"]


def test_an_address_at_its_cap_pays_itself():
    ports = Ports(connections_per_address_max=1)
    ports.connect("idle other", 50, "b")
    ports.connect("idle own")
    ports.connect("busy")
    assert ports.dropped == ["idle own"]


def test_a_flood_of_silent_newcomers_keeps_only_half_of_the_places():
    ports = Ports(connections_max=4)
    for number in range(4):
        ports.connect(f"slow {number}")
    assert [ports.connect("busy").name for _ in range(3)] == ["busy", "busy", "refused"]
    assert len(ports.dropped) == 2


def test_a_refused_connection_frees_no_place():
    ports = Ports(connections_max=3)
    assert [ports.connect("busy").name for _ in range(20)] == ["busy"] * 3 + ["refused"] * 17
    assert ports.first.shared_count == 4


def test_a_connection_that_is_used_again_stays():
    ports = Ports(connections_max=3)
    peers = [ports.connect(f"idle {age_s}", age_s) for age_s in (50, 40, 30)]
    ports.connect("busy")
    ports.turn()
    peers[1].since_s = ports.now_s
    ports.connect("busy")
    assert ports.dropped == ["idle 50", "idle 30"]


@pytest.mark.parametrize("state", ["idle", "busy"])
def test_a_crowd_costs_one_search(state):
    ports = Ports(connections_max=500)
    for _ in range(500):
        ports.connect(state, 50)
    for _ in range(200):
        ports.connect("busy")
        if state == "idle":
            ports.turn()
    assert ports.look_count <= 700


def test_a_lower_cap_drops_no_connection_that_is_in_use():
    ports = Ports()
    for name in ("idle 50", "busy 40", "busy 30", "busy 20"):
        ports.connect(name, int(name.split()[1]))
    ports.first.set_connections_max(2)
    ports.connect("busy")
    assert ports.dropped == ["idle 50"]


def test_crowds_at_three_ports_draw_on_the_same_files():
    async def scenario(clients):
        first, *others = ports = [HttpServer(print, HttpLimits(connections_max=40)) for _ in range(3)]
        first.files_left = lambda: 40 - first.shared_count
        for port in others:
            port.share_caps_with(first)
        for port in ports:
            await port.start("127.0.0.1", 0)
        for port in ports * 100:
            clients.enter_context(socket.create_connection(port.addresses[0]))
        peak = before = len(os.listdir("/dev/fd"))
        while sum(each.accepted for each in ports) < 300:
            await asyncio.sleep(0)
            peak = max(peak, len(os.listdir("/dev/fd")))
        clients.close()
        for port in ports:
            await port.stop(0)
        return peak - before

    with ExitStack() as clients:
        assert uvloop.run(scenario(clients)) <= 40 + 2 * OVERDRAFT


def test_connections_above_a_lowered_cap_go_only_as_far_as_files_are_short(monkeypatch):
    ports = Ports()
    for name in ("busy 60", "idle 50", "busy 40", "busy 30", "busy 20"):
        ports.connect(name, int(name.split()[1]))
    for spare, dropped in (0, []), (-2, ["idle 50", "busy 20"]), (-9, ["idle 50", "busy 20", "busy 30"]):
        monkeypatch.setattr(ports.first, "spare_files", lambda count=spare: count)
        ports.first.set_connections_max(2)
        assert ports.dropped == dropped


def test_a_lowered_cap_refuses_no_caller_while_files_are_spare():
    ports = Ports()
    for _ in range(3):
        ports.connect("busy")
    ports.first.spare_files = lambda: 2
    ports.first.set_connections_max(2)
    assert [ports.connect("busy").name for _ in range(3)] == ["busy", "busy", "refused"]


def test_only_idle_connections_give_their_files_to_a_request():
    ports = Ports()
    for name in ("busy 60", "slow 50", "idle 5", "idle 40"):
        ports.connect(name, int(name.split()[1]))
    assert [ports.first.try_drop_idle() for _ in range(3)] == [True, True, False]
    assert ports.dropped == ["idle 40", "idle 5"]
