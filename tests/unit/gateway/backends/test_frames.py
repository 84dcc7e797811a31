"""Where the gateway's own Close frame goes in the bytes of a WebSocket."""

import pytest

from kvstore.gateway.backends.frames import Frames

CLOSE = b"\x88\x05\x03\xe9bye"
PING = b"\x89\x00"


@pytest.mark.parametrize(
    "frame",
    [
        PING,
        b"\x81\x02hi",
        b"\x81\x82maskhi",
        b"\x82\x7e\x00\x80" + b"\x88" * 128,
        b"\x82\xff" + (130).to_bytes(8) + b"mask" + b"\x88" * 130,
    ],
)
@pytest.mark.parametrize("size", [1, 3, 1000])
def test_the_close_follows_the_frame_in_transit_and_nothing_follows_the_close(frame, size):
    def passed(sent):
        return b"".join(frames.passed(sent[at : at + size]) for at in range(0, len(sent), size))

    for cut in range(1, len(frame) + 1):
        frames = Frames()
        forwarded = passed(PING + frame[:cut]) + frames.close("bye") + passed(frame[cut:] + PING + frame)
        assert forwarded == PING + frame + CLOSE


def test_a_side_that_has_sent_its_close_gets_no_second_one():
    frames = Frames()
    assert frames.passed(CLOSE) + frames.close("other") == CLOSE


def test_a_close_for_a_server_is_masked():
    assert Frames().close("a", b"\x01\x02\x03\x04") == b"\x88\x83\x01\x02\x03\x04\x02\xeb\x62"
