"""The decisions of the chart's check.py. `tests/programs/chart` runs it against real nodes."""

import json
import runpy
from types import SimpleNamespace

import pytest

from kvstore.levels import OLDEST
from kvstore.node.features import LEVELS
from tests.support.pods import CHART


def refusal(pods, reason=None, *, replicas=3, ready_count=0, has_token=True, level=OLDEST):
    """`pods` has + for a ready pod, - for an unready and x for a silent one. Without a `reason`, the nodes
    do not answer can-stop."""
    script, waits = runpy.run_path(str(CHART / "files" / "check.py")), []
    script["upgrade"].__globals__["time"] = SimpleNamespace(monotonic=lambda: sum(waits), sleep=waits.append)
    nodes = [{"id": f"n{n}", "client": f"kv-{n}.nodes:7401", "state": "member"} for n in range(len(pods))]

    class Cluster(script["Cluster"]):
        def get(self, pod, path, *_):
            if path == "/readyz":
                return {"+": 200, "-": 503, "x": 0}[pods[pod]], b""
            if path == "/v1/routes":
                return 200, json.dumps({"feature_level": level})
            if path == "/v1/nodes":
                return 200 if has_token else 401, json.dumps({"nodes": nodes})
            return 200 if reason else 404, json.dumps({"shards": [{"reason": reason, "detail": reason}]})

    return "\n".join(script["upgrade"](Cluster("kv", "nodes"), replicas, len(pods), ready_count, 1))


@pytest.mark.parametrize(
    ("pods", "reason"),
    [
        ("+++", None),
        ("++x", None),
        ("++x", "no_majority"),
        ("x++", "single_copy"),
        ("xx-", "no_leader"),
        ("xxx", None),
    ],
)
def test_an_upgrade_that_makes_nothing_worse_goes_through(pods, reason):
    assert refusal(pods, reason) == ""


@pytest.mark.parametrize(
    ("pods", "options", "text"),
    [
        ("+x+", {"reason": "no_majority"}, "a shard needs kv-2"),
        ("+++", {"reason": "changing"}, "a shard needs kv-0"),
        ("+++", {"level": OLDEST - 1}, "delete all pods together"),
        ("+++", {"level": OLDEST - 1}, f"while all pods run release {LEVELS[OLDEST].release}."),
        ("-++", {}, "kv-0 is not ready"),
        ("x++", {"has_token": False}, "kv-0 is not ready"),
        ("xxx", {"ready_count": 3}, "reaches no pod"),
        ("+++x", {}, "kvctl node rm n3"),
        ("++++", {"has_token": False}, "KVCTL_TOKEN"),
    ],
)
def test_any_other_is_refused_with_its_reason(pods, options, text):
    assert text in refusal(pods, **options)
