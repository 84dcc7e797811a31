"""Which accepted socket is a peer's link, and which process is the peer."""

from kvstore.base.runtime.protocols import Lane
from kvstore.node.peers.in_links import SOCKETS_PER_LANE_MAX, InLink, InLinks
from kvstore.wire.peer import PROTOCOL, Hello, NodeAddress


def hello(epoch, lane=Lane.CONTROL):
    return Hello(PROTOCOL, "demo", None, "n1", epoch, lane, b"", NodeAddress("n1", 1, f"h{epoch}:2", "h:1"))


def call(in_links, closed, epoch, lane=Lane.CONTROL):
    in_link = InLink(hello(epoch, lane), 0.0, None, lambda: closed.append(in_link))
    in_links.add(in_link)
    return in_link


def test_another_process_is_refused_while_the_first_is_heard() -> None:
    in_links = InLinks(3.0)
    first = call(in_links, [], 1)
    first.heard_at = 10.0
    assert in_links.refusal(hello(1), 12.9) is None
    assert in_links.refusal(hello(2), 12.9) == "node n1 runs twice: at h1:2, and as a second process at h2:2"
    assert in_links.refusal(hello(2), 13.0) is None
    in_links.remove(first)
    assert in_links.refusal(hello(2), 10.0) is None


def test_a_new_process_ends_all_sockets_of_the_earlier_one() -> None:
    in_links, closed = InLinks(3.0), []
    earlier = [call(in_links, closed, 1, lane) for lane in Lane]
    in_links.make_link(earlier[0])
    call(in_links, closed, 2)
    assert closed == earlier
    assert not any(in_links.make_link(each) for each in earlier)


def test_the_first_frame_of_a_socket_ends_only_the_older_ones_of_its_lane() -> None:
    in_links, closed = InLinks(3.0), []
    other = call(in_links, closed, 1, Lane.APPEND)
    oldest, middle, newest = (call(in_links, closed, 1) for _ in range(3))
    assert closed == []
    assert in_links.make_link(middle)
    assert (closed, list(in_links)) == ([oldest], [other, middle, newest])


def test_silent_sockets_are_bounded() -> None:
    in_links, closed = InLinks(3.0), []
    made = [call(in_links, closed, 1) for _ in range(SOCKETS_PER_LANE_MAX + 2)]
    assert closed == made[:2]
