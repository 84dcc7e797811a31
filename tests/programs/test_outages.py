"""Patroni and Go's sessions go through outages of this store, and of a real etcd."""

import base64
import time
from contextlib import ExitStack, contextmanager

import pytest

from tests.programs import installed
from tests.programs.patroni import Server
from tests.programs.running import Program, eventually
from tests.programs.stores import Nodes, RealEtcd, post
from tests.support.other_user import open_place

pytestmark = [pytest.mark.programs, pytest.mark.timeout(900)]

OUTAGE_S = 22
"""Longer than Patroni's lease."""
BRIEF_TTL_S, LONG_TTL_S = 15, 75


def frozen_leader(store):
    return store.frozen(store.leader())


@contextmanager
def lost_majority(store):
    first, second = set(store.addresses) - {store.leader()}
    with store.frozen(first), store.frozen(second):
        yield


def restart_of_all(store):
    return store.killed()


def ask(store, path, **request):
    return eventually(lambda: post(store.leader(), path, request))


def left_s(store, lease):
    return int(ask(store, "/v3/lease/timetolive", ID=lease).get("TTL", 0))


def leader_key(store):
    [found] = ask(store, "/v3/kv/range", key=base64.b64encode(b"/service/db/leader").decode())["kvs"]
    return found["create_revision"], found["lease"]


def wait_for_renewal(store, lease):
    seen = [left_s(store, lease)]
    while seen[-1] <= min(seen):
        assert seen[-1] >= 0, "the lease has ended"
        time.sleep(0.1)
        seen.append(left_s(store, lease))


@pytest.mark.parametrize("outage", [frozen_leader, lost_majority, restart_of_all])
@pytest.mark.parametrize("kind", [Nodes, RealEtcd])
def test_the_living_keep_their_leases(kind, outage, tmp_path):
    with kind(tmp_path) as store, open_place() as place, ExitStack() as programs:
        patroni = Server("first", place, tmp_path, store.addresses)
        programs.callback(patroni.crash)
        patroni.wait_until_primary()
        brief, lasting = (
            programs.enter_context(Program([installed.session(), str(ttl_s), *store.addresses]))
            for ttl_s in (BRIEF_TTL_S, LONG_TTL_S)
        )
        [brief_lease], [lasting_lease], before = brief.lines(1), lasting.lines(1), leader_key(store)

        with outage(store):
            time.sleep(OUTAGE_S)

        if outage is not frozen_leader:
            assert left_s(store, brief_lease) > 0
            assert brief.lines(1) == ["done"], "Go's client gives up by its own clock"
            eventually(lambda: left_s(store, brief_lease) < 0)
        wait_for_renewal(store, lasting_lease)
        assert lasting.is_silent()
        patroni.wait_until_primary()
        assert leader_key(store) == before
