"""The leader, a follower and a node without any replica give the same answer, in the same time.

Each node is asked in a cluster of its own. These run alike until then, so even revisions must be equal.
"""

import re
from itertools import product

import pytest
from google.protobuf.json_format import MessageToDict

from tests.sim.states import etcd_port, http_port, redis_port
from tests.sim.states.questions import http_omissions, questions_of
from tests.sim.states.shapes import STATES, UnevenCluster
from tests.sim.states.table import WAITS

PORTS = {"http": http_port, "etcd": etcd_port, "redis": redis_port}
MAY_DIFFER = {
    r": (KV-Request-Id|.*request_id|.*member_id|body(.cluster)?.node)$": "they name the node that answers",
    r"^(metrics|info server|activity|readyz).*: body|^hello: body.0.7": "they describe that node",
    r"^routes.*clock_ms$": "a node gives only the clocks of its own replicas",
    r"token$|^lease_grant.*(KV-Shard|lease)$|^LeaseGrant.*ID$|^(.?rand|spop).*: body": "they are random",
    r": body.poll$": "the number of an attempt is random",
    r"^lease_grant.*KV-Generation$": "it counts the grants in the shard of a random id",
    r"^Status: body.(dbSize|raft.*Index)": "without a leader, only a replica knows its size and index",
    r"\.match$|^(pubsub.\w+|info keyspace): body": "they show other questions that are under way",
    r"^(changes_cut|backup).*(lease|timeline)|^changed_leases: body.(items|mark)": "they follow random ids",
    r"^txn .*: body.as_of.\d+.1$": "any revision that the node knows the shard to have passed will do",
    r"body.behind.\d+.bytes$": "a node whose replica is late registers a lease's shard once more in the log",
    r"wait 1 100: body": "WAIT may count more replicas than it was asked for",
}
"""Patterns of `QUESTION: FIELD`, with the reasons."""
MILLISECONDS = r"(KV-Clock|_ms|body.number)$|^(pttl|pexpiretime|xinfo.consumers).*: body"
SECONDS = r"(seconds|KV-TTL|_s)$"
LONG = ("leader hung", "majority dead", "restarted without majority", "closed")
STEP_S, SILENCE_S = 0.002, 8.0
SLACK_S = 0.3
"""By this much two times may differ."""


@pytest.mark.parametrize(
    "state",
    [pytest.param(each, marks=pytest.mark.sim_long if each in LONG else pytest.mark.slow) for each in STATES],
)
@pytest.mark.parametrize("port", PORTS)
def test_any_node_gives_the_same_answer(port, state):
    compare(port, state)


def test_every_route_and_field_has_a_question_or_a_reason_to_have_none():
    assert not http_omissions()


def test_stale_reads_give_their_age_and_keep_their_bound_without_a_majority():
    for label, answer in compare("http", "majority hung", "(?!watch).*consistency=stale").items():
        assert (answer["status"] == 504) == label.endswith(("=0s", "=1s")), label
        assert answer.get("has age", True), label


@pytest.mark.slow
def test_only_stale_reads_without_a_bound_are_served_after_a_restart_without_a_majority():
    for label, answer in compare(
        "http", "restarted without majority", "get consistency=stale(?! If)"
    ).items():
        assert answer["status"] == (504 if "max_staleness" in label else 200), label


def test_a_long_poll_lasts_as_long_as_it_asks():
    [answer] = compare("http", "healthy", "get wait=5500ms").values()
    assert answer["seconds"] >= 5.5


@pytest.mark.slow
def test_a_redirect_leads_to_the_new_leader():
    [answer] = compare("http", "leader dead", "get redirect").values()
    assert answer["status"] == 200


def test_no_node_of_a_promoted_standby_applies_a_retry():
    [answer] = compare("http", "promoted", "incr KV-Session").values()
    assert answer["body.code"] == "outcome-unknown"


@pytest.mark.slow
def test_every_node_of_a_standby_tells_redis_that_it_is_a_replica():
    assert compare("redis", "standby", "role")["role"]["body.0.0"] == b"slave"


def compare(port, state, only=""):
    """Asks the questions that match `only`, and returns the answers of the first node."""
    first, *others = STATES[state][1].split()
    expected, wrong = answers_at(first, PORTS[port], state, only), []
    for node in others:
        for label, answer in answers_at(node, PORTS[port], state, only).items():
            for field in sorted({*answer, *expected[label]}):
                one, other = expected[label].get(field), answer.get(field)
                if one != other and not may_differ(f"{label}: {field}", one, other):
                    wrong.append(f"{label}: {field} is {one!r:.60} at {first}, but {other!r:.60} at {node}")
    assert not wrong, "\n".join(["the nodes differ:", *wrong])
    return expected


def may_differ(what, one, other):
    unit_s = 0.001 if re.search(MILLISECONDS, what) else 1 if re.search(SECONDS, what) else None
    is_close = unit_s and None not in (one, other) and abs(float(one) - float(other)) * unit_s < SLACK_S
    return is_close or any(re.search(each, what) for each in MAY_DIFFER)


def answers_at(node, port, state, only):
    def prepare():
        for number, (label, (row, options)) in enumerate(questions_of(port).items()):
            if re.match(only, label):
                caller = port.Caller(cluster, f"row{number:03}")
                requests[label] = caller, row(caller)
                caller.node = node
                caller.options = {name: caller.name if v == "{name}" else v for name, v in options.items()}

    with UnevenCluster() as cluster:
        requests = {}
        cluster._call(prepare)
        if port is http_port and not only:
            # Any node begins to keep its copy of such documents when they are first used.
            for name, path in product(cluster.names, ("experiments", "caches", "limits/policies")):
                assert cluster.exchange(name, "GET", f"/v1/{path}", {}, b"").status == 200
        cluster.advance(0.5)
        with STATES[state][0](cluster):
            cluster.advance(0.5)
            return cluster._call(lambda: ask_all(cluster, requests))


def ask_all(cluster, requests):
    def collect(*labels):
        for label in labels:
            (caller, send), (poll, sent_at) = requests[label], waiting[label]
            if not (answer := poll()):
                continue
            fields = fields_of(caller, *answer)
            if (target := names.get(fields.get("Location", "//").split("/")[2])) in cluster._sim.processes:
                caller.node = target
                waiting[label] = send(), sent_at
            else:
                named = {name: names.get(value, value) for name, value in fields.items()}
                answers[label] = named | {"seconds": world.now - sent_at}
                del waiting[label]

    world, waiting = cluster._world, {}
    names = {address: name for name, address in cluster.addresses.items()}
    answers = {label: {"outcome": WAITS, "seconds": SILENCE_S} for label in requests}
    for number, (label, (_, send)) in enumerate(requests.items()):
        waiting[label] = send(), world.now
        world.run_until(world.now + STEP_S)
        collect(*[label] if number % 20 else waiting)
        world.run_until(world.now + STEP_S)
    world.run_while(lambda: collect(*waiting) or bool(waiting), limit_s=SILENCE_S, every_s=0.1)
    return answers


def fields_of(caller, outcome, content):
    fields = {"outcome": outcome}
    if isinstance(caller, http_port.Caller):
        fields |= {"status": caller.reply.status, **caller.reply.headers}
        content = content or caller.reply.response.body
        # Each replica has an age of its own. A read that finds it too high has none.
        age_s = fields.pop("KV-Staleness", None)
        if bound := caller.options.get("max_staleness"):
            fields["is too old"] = float(age_s or 0) > float(bound[:-1])
        else:
            fields["has age"] = age_s is not None
    elif isinstance(caller, etcd_port.Caller) and content is not None:
        content = MessageToDict(content, preserving_proto_field_name=True)
    return fields | dict(flattened("body", content))


def flattened(path, content):
    if isinstance(content, dict | list):
        for name, each in content.items() if isinstance(content, dict) else enumerate(content):
            yield from flattened(f"{path}.{name}", each)
    elif path.endswith("detail"):
        yield path, re.sub(r"shard \d+", "a shard", content)  # The first of several that fail.
    else:
        yield path, content
