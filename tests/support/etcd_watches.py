"""Compares the watches of the etcd port with those of a real etcd, on one stream to each."""

from collections import defaultdict

from kvstore.ports.etcd.api.messages import pb


class _Side:
    """Sorts what a stream receives, because the way events are packed into messages depends on timing."""

    def __init__(self, server):
        self.stream = server.open("Watch")
        self.events = defaultdict(list)
        self.notices = []

    def read(self):
        for message in self.stream.read():
            if message.events:
                self.events[message.watch_id] += message.events
            else:
                revision = message.header.revision if message.created else None
                message.ClearField("header")
                self.notices.append((message, revision))


class WatchComparison:
    """`port` is an `EtcdNode`, which has sent everything when a call returns; `etcd` is a `GrpcPeer`."""

    def __init__(self, requests, port, etcd):
        self._requests, self._etcd = requests, etcd
        self._ours, self._theirs = _Side(port), _Side(etcd)
        self._ids = []
        self._has_past_watch = False
        self.event_count = 0

    def step(self):
        if len(self._ids) > 8:
            watch_id = self._ids.pop(self._requests.rng.randrange(len(self._ids)))
            self.compare_events()
            self._both(cancel_request={"watch_id": watch_id})
            return
        request = self._requests.watch()
        [created, *compacted] = self._both(create_request=request)
        if compacted:
            # etcd keeps the id of a compacted watch in use until the client cancels it.
            self._theirs.stream.write(pb.WatchRequest(cancel_request={"watch_id": created.watch_id}))
            self._await_notices(1)
        elif not created.canceled:
            self._ids.append(created.watch_id)
            self._has_past_watch |= request.start_revision > 0

    def compare_events(self):
        ours, theirs = self._ours, self._theirs
        ours.read()
        while any(len(theirs.events[each]) < len(events) for each, events in ours.events.items()):
            theirs.read()
        assert _without_empty(ours.events) == _without_empty(theirs.events)
        self.event_count += sum(map(len, ours.events.values()))
        ours.events.clear()
        theirs.events.clear()

    def catch_up(self):
        """Call this before a Compact. etcd serves all watches of the past together, ten times a second."""
        if self._has_past_watch and self._requests.revision > max(1, self._requests.floor):
            probe = _Side(self._etcd)
            everything = {"key": b"\0", "range_end": b"\0", "start_revision": self._requests.revision}
            probe.stream.write(pb.WatchRequest(create_request=everything))
            while not probe.events:
                probe.read()
            probe.stream.cancel()
        self._has_past_watch = False
        self.compare_events()

    def close(self):
        self._theirs.stream.cancel()

    def _both(self, **request):
        for side in (self._ours, self._theirs):
            side.stream.write(pb.WatchRequest(**request))
        self._ours.read()
        notices, self._ours.notices = self._ours.notices, []
        assert notices == self._await_notices(len(notices)), request
        return [message for message, _ in notices]

    def _await_notices(self, count):
        theirs = self._theirs
        while len(theirs.notices) < count:
            theirs.read()
        notices, theirs.notices = theirs.notices, []
        return notices


def _without_empty(events):
    return {watch_id: some for watch_id, some in events.items() if some}
