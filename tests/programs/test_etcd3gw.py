"""OpenStack's client, which speaks JSON to one address."""

import sys

import pytest

with pytest.MonkeyPatch.context() as patch:
    # etcd3gw imports eventlet if it is installed, and eventlet then warns at every fork of this process.
    patch.setitem(sys.modules, "eventlet", None)
    import etcd3gw


def test_etcd3gw_keeps_keys_leases_locks_and_watches(store):
    host, port = store.follower.split(":")
    client = etcd3gw.client(host, int(port), timeout=60)
    assert len(client.members()) == 3
    revision = int(client.status()["header"]["revision"])
    events, cancel = client.watch_prefix("/gw/", start_revision=revision + 1)
    try:
        lease, lock, rival = client.lease(60), client.lock("job", 60), client.lock("job", 60)
        assert client.create("/gw/a", "1")
        assert client.put("/gw/b", "2", lease)
        assert lock.acquire()

        store.disturb()

        assert not client.create("/gw/a", "other")
        assert client.replace("/gw/a", "1", "3")
        assert not client.replace("/gw/a", "1", "other")
        assert [value for value, _ in client.get_prefix("/gw/", sort_order="descend")] == [b"2", b"3"]
        assert not rival.acquire()
        assert lock.refresh() == 60
        assert lock.release()
        assert rival.acquire()
        assert lease.keys() == [b"/gw/b"]
        assert 0 < lease.ttl() <= 60
        assert lease.revoke()
        assert client.get("/gw/b") == []
        client.put("/gw/c", "4", client.lease(2))
        seen = [next(events) for _ in range(6)]
    finally:
        cancel()
    assert [(event.get("type", "PUT"), event["kv"]["key"], event["kv"].get("value")) for event in seen] == [
        ("PUT", b"/gw/a", b"1"),
        ("PUT", b"/gw/b", b"2"),
        ("PUT", b"/gw/a", b"3"),
        ("DELETE", b"/gw/b", None),
        ("PUT", b"/gw/c", b"4"),
        ("DELETE", b"/gw/c", None),
    ]
    assert client.delete_prefix("/gw/")
