"""MemberList, Status, Alarm and Defragment."""

import pytest

from kvstore.base.config.settings import Tls
from kvstore.node.health import Check
from kvstore.node.meta.cluster_map import DEAD, MEMBER, REMOVED, NodeRecord
from kvstore.ports.etcd.api.messages import AlarmAction, AlarmType
from kvstore.ports.etcd.api.status import Status
from tests.support.etcd_calls import EtcdNode


def record(etcd, state=MEMBER):
    return NodeRecord("ab", "h:7501", "h:7401", "h", "", 1.0, "0.9.0", 8, state, etcd=etcd)


@pytest.mark.parametrize(("tls", "scheme"), [(Tls(), "http"), (Tls(client=object()), "https")])
def test_members_are_the_nodes_that_have_the_port(tls, scheme):
    node = EtcdNode(tls=tls)
    node.view.records = {
        "n1": record("a:2379"),
        "n2": record(""),
        "n3": record("c:2379"),
        "n4": record("d:2379", REMOVED),
        "n5": record("e:2379", DEAD),
    }
    listed = node.call("MemberList")
    assert [(each.name, *each.clientURLs) for each in listed.members] == [
        ("n1", f"{scheme}://a:2379"),
        ("n3", f"{scheme}://c:2379"),
    ]
    assert listed.header.member_id == listed.members[0].ID != listed.members[1].ID


def test_status_describes_the_shard_of_the_keys():
    node = EtcdNode()
    node.call("Put", key=b"a")
    found = node.call("Status")
    assert (found.version, found.header.revision, found.dbSize, found.raftIndex) == ("3.5.24", 2, 4096, 9)
    assert (found.leader, list(found.errors)) == (found.header.member_id, [])
    node.view.leaders[node.etcd.service.space.shard] = None
    found = node.call("Status")
    assert (found.leader, list(found.errors)) == (0, ["etcdserver: no leader"])


def test_a_full_disk_is_an_alarm_that_cannot_be_switched_off():
    node = EtcdNode()
    node.view.checks += [Check("disk_space", True), Check("placement", True, "moving", is_warning=True)]
    assert not node.call("Alarm").alarms
    node.view.checks.append(Check("disk_space", True, "nearly full", is_warning=True))
    listed = node.call("Alarm")
    assert [(each.memberID, each.alarm) for each in listed.alarms] == [
        (listed.header.member_id, AlarmType.NOSPACE)
    ]
    assert not node.call("Alarm", alarm=AlarmType.CORRUPT).alarms
    assert "alarm:NOSPACE" in node.call("Status").errors[0]
    with pytest.raises(Status, match="kvctl doctor") as refusal:
        node.call("Alarm", action=AlarmAction.DEACTIVATE, alarm=AlarmType.NOSPACE)
    assert refusal.value.code == 12
