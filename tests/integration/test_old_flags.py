"""The clients of releases 0.2 and 0.3, from the git history, follow flags on a node of this release."""

import json
import os
import subprocess
import sys

import pytest

from kvstore.apps import Experiments
from kvstore.client import Client
from tests.support.live_cluster import LiveCluster
from tests.support.releases import RELEASES, check_out

OLD_PROGRAM = """
import json, sys, time
import kvstore
from kvstore.apps import Experiments
from kvstore.client import Client

assert kvstore.__file__.startswith(sys.argv[1])
exposures = []
experiments = Experiments(Client(sys.argv[2]), on_exposure=exposures.append)
for line in sys.stdin:
    name, marker, cases = json.loads(line)
    while experiments.variant(name, user="ann").name != marker:
        time.sleep(0.002)
    exposures.clear()
    given = [experiments.variant("e", user=user, **attributes)[:2] for user, attributes in cases]
    print(json.dumps([given, len(exposures)]), flush=True)
"""
ATTRIBUTES = ({}, {"plan": "pro"}, {"country": "de"}, {"app": "2.9"}, {"app": "2.10"})
CASES = [(f"u{number}", attributes) for number in range(30) for attributes in ATTRIBUTES]
PRO, GERMAN, RECENT = {"plan": {"eq": "pro"}}, {"country": {"eq": "de"}}, {"app": {"version_ge": "2.10"}}
SPLIT = {"variants": {"old": 1, "new": {"weight": 2, "value": 7}}, "traffic": "80%"}
FORCE = {"old": ["u0", "u1", "u2"], "new": ["u3", "u4", "u5"]}


@pytest.fixture(scope="module")
def both(request, tmp_path_factory):
    """Writes the experiment `e`. Returns what the old and the new client then give, and the old exposures."""
    place = check_out(
        RELEASES[getattr(request, "param", "0.2")], tmp_path_factory.mktemp("release"), "kvstore"
    )
    with LiveCluster() as cluster, Client(*cluster.endpoints) as kv:
        command = [sys.executable, "-c", OLD_PROGRAM, str(place), cluster.endpoints[0]]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        # A client that has seen a marker has also seen the earlier writes to the marker's shard.
        shard_of = lambda name: cluster.map.shard_of(b"_experiments/" + name.encode())  # noqa: E731
        name = next(each for each in map(str, range(1000)) if shard_of(each) == shard_of("e"))
        markers = map(str, range(1000))

        def write(document):
            kv.fetch("PUT", "/v1/experiments/e", document)
            kv.fetch("PUT", f"/v1/experiments/{name}", {"variants": {(marker := next(markers)): 1}})
            print(json.dumps([name, marker, CASES]), file=program.stdin, flush=True)
            old, exposure_count = json.loads(program.stdout.readline())
            with Experiments(kv) as experiments:
                new = [experiments.variant("e", user, **attributes)[:2] for user, attributes in CASES]
            return [*map(tuple, old)], new, exposure_count

        with subprocess.Popen(
            command, cwd=place, env=os.environ | {"PYTHONPATH": str(place)}, **pipes
        ) as program:
            yield write
            program.kill()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("document", "off"),
    [
        ({}, ("off", False)),
        ({"force": {"on": ["u0"]}, "target": [PRO, RECENT]}, ("off", False)),
        (SPLIT | {"force": FORCE}, ("old", "old")),
        ({"variants": {"on": {"weight": 1, "value": True}}}, ("off", False)),
        ({"variants": {f"v{number}": 1 for number in range(100)}}, ("v0", "v0")),
    ],
)
def test_a_flag_that_is_switched_off_is_off_for_a_running_old_client(both, document, off):
    assert set(both({"enabled": True})[0]) == {("on", True)}
    old, new, exposure_count = both(document | {"enabled": False})
    assert (set(old), set(new), exposure_count) == ({off}, {off}, 0)


@pytest.mark.parametrize(
    "document",
    [
        SPLIT | {"target": PRO},
        SPLIT | {"hash": "fnv1a-mod100", "variants": {"a": 1, "b": 1}},
        SPLIT | {"enabled": True},
        {"enabled": True, "traffic": "50%", "target": PRO},
        {"enabled": True, "force": {"on": ["u0"], "off": ["u1"]}},
    ],
)
def test_both_releases_agree_where_the_old_fields_can_say_it(both, document):
    old, new, _ = both(document)
    assert old == new
    assert len(set(new)) == 2


@pytest.mark.parametrize(
    ("fields", "is_known"),
    [
        ({"force": FORCE}, lambda user, attributes: int(user[1:]) > 5),
        ({"force": FORCE, "target": {"user": {"not_in": ["u6"]}}}, lambda user, _: int(user[1:]) > 5),
        ({"target": [RECENT, PRO, GERMAN]}, lambda user, attributes: "plan" in attributes),
        ({"target": RECENT}, lambda user, attributes: False),
        ({"force": FORCE, "target": {"user": {"not_in": [*range(10_000)]}}}, lambda *_: False),
    ],
)
def test_users_whom_an_old_client_cannot_judge_get_the_off_variant(both, fields, is_known):
    both({"enabled": True})
    old, new, _ = both(SPLIT | fields)
    assert old == [
        right if is_known(*case) else ("old", "old") for case, right in zip(CASES, new, strict=True)
    ]
    assert old != new


def test_a_user_forced_off_is_off_even_if_the_first_variant_is_on(both):
    old, _, _ = both({"variants": {"on": 1, "off": 1}, "force": {"off": ["u0"]}})
    assert set(old) == {("off", "off")}


SUFFIX = {"app": {"ends_with": ".10"}}
OLD, OFF = ("old", "old"), ("off", False)


@pytest.mark.slow
@pytest.mark.parametrize("both", ["0.2", "0.3"], indirect=True)
@pytest.mark.parametrize(
    ("document", "off", "is_any_on"),
    [
        (SPLIT | {"target": SUFFIX}, OLD, False),
        (SPLIT | {"target": [SUFFIX, PRO], "force": FORCE}, OLD, True),
        (SPLIT | {"target": [GERMAN | {"traffic": 0}, PRO | {"traffic": 1}, {"traffic": "30%"}]}, OLD, True),
        ({"enabled": True, "target": [{"traffic": "30%"}, PRO, SUFFIX]}, OFF, True),
        ({"enabled": True, "traffic": 0, "target": PRO | {"traffic": "50%"}}, OFF, True),
        ({"enabled": False, "target": [PRO | {"traffic": 1}, SUFFIX]}, OFF, False),
        ({"variants": {"on": 1, "off": 1}, "target": [PRO, SUFFIX]}, ("off", "off"), False),
        ({"variants": {f"v{number}": 1 for number in range(100)}, "target": SUFFIX}, ("v0", "v0"), False),
    ],
)
def test_with_fields_of_level_3_an_old_client_gives_the_right_or_the_off_variant(
    both, document, off, is_any_on
):
    assert set(both({"variants": {"stale": 1}})[0]) == {("stale", "stale")}
    old, new, _ = both(document)
    assert all(given in (right, off) for given, right in zip(old, new, strict=True))
    assert (set(old) != {off}) == is_any_on
