"""A request takes at most ten times its size in memory, plus 16 MiB, before it is refused.

Each body has as many values as its route allows, in a shape that is small in a body and large in memory.
"""

import re
import string
from bisect import bisect_left
from contextlib import closing
from http.client import HTTPConnection
from itertools import islice, product
from pathlib import Path

import msgspec
import pytest

from chaos.targets.local import LocalCluster
from kvstore.base.config import Limits
from kvstore.base.encoding.value_count import check_values, limits_for, limits_for_objects
from kvstore.errors import TooLarge

pytestmark = pytest.mark.slow

MIB = 1 << 20
LIMITS = Limits()
WIDE = "ā"
"""The shortest text that Python neither shares nor keeps as UTF-8."""
NAMES = [WIDE + "".join(each) for each in islice(product(string.ascii_letters, repeat=3), 140_000)]
ENCODERS = {"application/json": msgspec.json.encode, "application/msgpack": msgspec.msgpack.encode}


def members(count):
    return dict.fromkeys(NAMES[:count], WIDE)


SHAPES = {
    "texts": lambda count: [WIDE] * count,
    "one object": members,
    "small objects": lambda count: [members(7)] * (count // 7),
    "large objects beside empty lists": lambda count: [[]] * (count // 7) + [members(683)] * (count // 683),
}
# A float in place of an integer makes the node decode JSON again.
ROUTES = {
    "POST /v1/limits/check": (
        limits_for_objects(LIMITS.body_objects_max, 7),
        lambda values, text: {"user": text, "limits": [values], "cost": 1.0},
    ),
    "PUT /v1/experiments/a": (
        limits_for_objects(LIMITS.body_objects_max, 0),
        lambda values, text: {"variants": {"a": {"weight": 1, "value": [values, text]}}},
    ),
    "POST /v1/batch": (
        limits_for(LIMITS.batch_ops_max),
        lambda values, text: {"ops": [{"op": "put", "key": text, "value": values, "if_revision": 1.0}]},
    ),
}


def densest(route, media, shape, size):
    """The body with the most values that the route allows. A text of wide characters fills it to `size`."""
    limits, content_of = ROUTES[route]

    def body_of(count):
        values = shape(count)
        missing = size - len(ENCODERS[media](content_of(values, ""))) - 16
        return ENCODERS[media](content_of(values, "😀" + "a" * missing))

    def is_too_much(count):
        try:
            check_values(body := body_of(count), media.endswith("msgpack"), limits)
        except TooLarge:
            return True
        return len(body) > LIMITS.check_bytes_max

    counts = range(0, 800_000, 1000)
    return body_of(counts[bisect_left(counts, True, key=is_too_much) - 1])


def memory_bytes(pid, name):
    return int(re.search(rf"{name}:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) << 10


@pytest.mark.parametrize("size", [0, LIMITS.check_bytes_max])
@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("media", ENCODERS)
@pytest.mark.parametrize("route", ROUTES)
def test_a_refusal_takes_at_most_ten_times_the_body_and_16_mib(tmp_path, route, media, shape, size):
    body = densest(route, media, SHAPES[shape], size)
    # A new node, because memory that earlier requests have freed would hide a part of this one's.
    with LocalCluster(tmp_path, nodes=1, shards=1) as cluster:
        cluster.start()
        cluster.wait_until_served(60)
        pid, headers = cluster.pid("n1"), {"Content-Type": media, "KV-Timeout": "60s", "If-Match": '"77"'}
        Path(f"/proc/{pid}/clear_refs").write_text("5")  # resets the peak
        idle_bytes = memory_bytes(pid, "VmRSS")
        with closing(HTTPConnection(cluster.client["n1"], timeout=60)) as connection:
            connection.request(*route.split(), body, headers)
            problem = msgspec.json.decode(connection.getresponse().read())
        taken_bytes, bytes_max = memory_bytes(pid, "VmHWM") - idle_bytes, 10 * len(body) + 16 * MIB
    print(f"{route}, {media}, {shape}: {taken_bytes / MIB:.1f} of {bytes_max / MIB:.1f} MiB")
    assert problem["status"] in (400, 412, 413)
    assert problem.get("limit") in (None, "value_bytes_max"), "the body was not decoded"
    assert taken_bytes <= bytes_max
