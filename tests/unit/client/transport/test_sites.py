"""When a client moves to another cluster. The endpoints are scripted, and the time is virtual."""

import json

import pytest

from kvstore.client import Client, api_calls, op
from kvstore.client.transport.codec import Garbled
from kvstore.client.transport.exchange import Event, Failure, Fault, Reply, Sleep
from kvstore.client.transport.plan import ClientCore, execute
from kvstore.client.transport.routes import Routes
from kvstore.client.transport.session import Sessions
from kvstore.errors import ReadOnly, Unavailable

NODES = {"old": "10.0.0.1:1", "new": "10.0.0.2:1"}
WITHOUT_ID = {
    "silent": Failure(Fault.TIMED_OUT, ""),
    "dead": Failure(Fault.NOT_SENT, ""),
    "no server": Reply(503, {}, b""),
    "nameless": Reply(200, {"kv-request-id": "1"}, b"{}"),
}


def routes_of(cluster):
    nodes, shards = [{"id": "n1", "client": NODES[cluster]}], [{"id": 0, "start": "0", "leader": "n1"}]
    return {"epoch": 1, "shards": shards, "nodes": nodes, "cluster": cluster}


def answer(state):
    if state in WITHOUT_ID:
        return WITHOUT_ID[state]
    cluster, _, how = state.partition(" ")
    headers = {"kv-cluster": cluster} | ({"kv-read-only": "1"} if how in ("closed", "lagging") else {})
    if how in ("standby", "copying", "mirroring", "standby without the token"):
        headers |= {"kv-read-only": "1", "kv-standby": "1"}
    if how == "standby without the token":
        return Reply(401, headers, b'{"code": "unauthenticated"}')
    facts = {
        "writable": how not in ("closed", "restoring", "standby", "copying", "mirroring"),
        "source": {"promoted": "old", "mirroring": "new"}.get(how, ""),
        "empty": how in ("empty", "copying"),
    }
    return Reply(200, headers, json.dumps(routes_of(cluster) | facts).encode())


class Stage:
    """A client that has found the old cluster at its first endpoint, at time 0."""

    def __init__(self, *states, endpoints=("a:1", "b:1")):
        self.states, self.surveys = dict(zip(endpoints, states, strict=False)), []
        self.core = ClientCore(Routes(list(self.states)), Sessions(lambda: "5"))
        self.core.spawn_survey = self.surveys.append
        self.core.routes.learn(routes_of("old"), 0.0)
        self.core.learn_cluster("old", endpoints[0], 0.0)

    def survey(self, now):
        plan = self.surveys.pop()
        effect = next(plan)
        while not isinstance(effect, Sleep):
            now += self.states[effect.address] == "silent"
            effect = plan.send(Event.of(now, 0.5, answer(self.states[effect.address])))
        with pytest.raises(StopIteration):
            plan.send(Event(now, 0.5))

    def put(self, now):
        return execute(self.core, op.put("k", "v").as_call(), 5.0, Event(now, 0.5))


@pytest.mark.parametrize(
    ("states", "cluster", "after_refusal"),
    [
        ("new", "new", "new"),
        ("new closed", "old", "old"),
        ("new lagging", "old", "new"),
        ("new restoring", "old", "old"),
        ("silent", "old", "old"),
        ("nameless", "old", "old"),
        ("new promoted, old", "old", "old"),
        ("old closed, new", "new", "new"),
        ("old lagging, new", "old", "old"),
        ("silent, new promoted", "old", "new"),
        ("nameless, new promoted", "old", "new"),
        ("dead, new", "old", "new"),
        ("dead, new promoted", "new", "new"),
        ("no server, new promoted", "new", "new"),
        ("new, dead", "new", "new"),
    ],
)
def test_what_the_endpoints_answer_decides_the_cluster(states, cluster, after_refusal):
    quiet, refused = (Stage(*states.split(", ")) for _ in range(2))
    quiet.core.sites.tick(3.0)
    refused.core.sites.on_error(ReadOnly(), 3.0)
    for stage, expected in ((quiet, cluster), (refused, after_refusal)):
        stage.survey(3.0)
        assert (stage.core.routes.cluster, stage.core.routes.node_addresses) == (expected, {NODES[expected]})


@pytest.mark.parametrize(
    ("steps", "cluster"),
    [
        (["old standby", "new standby"], "new"),
        (["old standby", "dead", "new", "new standby", "old standby"], "old"),
        (["old standby", "dead", "new empty", "new copying"], "old"),
        (["old standby", "new empty", "new copying", "new standby"], "new"),
        (["old standby, new empty"], "old"),
        (["old mirroring, new empty"], "new"),
        (["old standby", "new"], "new"),
        (["old", "new empty"], "new"),
        (["old standby", "new closed"], "old"),
        (["old", "new standby"], "old"),
        (["old closed", "new standby"], "old"),
        (["old standby", "old promoted", "new standby"], "old"),
        (["old standby, dead", "dead, new standby"], "old"),
        (["old standby, dead", "new standby, dead"], "new"),
    ],
)
def test_only_the_client_of_a_standby_follows_it_when_it_is_built_anew(steps, cluster):
    stage = Stage(*steps[0].split(", "))
    for number, step in enumerate(steps, 1):
        stage.states = dict(zip(stage.states, step.split(", "), strict=True))
        stage.core.sites.tick(3.0 * number)
        stage.survey(3.0 * number)
    assert stage.core.routes.cluster == cluster


def test_a_refused_write_does_not_take_a_standbys_client_to_an_empty_cluster():
    stage = Stage("old standby", "new empty")
    stage.core.sites.on_error(ReadOnly(), 3.0)
    stage.survey(3.0)
    assert stage.core.routes.cluster == "old"


@pytest.mark.parametrize(("state", "cluster"), [("new empty", "old"), ("new standby", "new")])
def test_a_forked_reader_of_a_standby_decides_as_its_parent_would(state, cluster):
    stage, driver = Stage(state), Client("a:1")._driver
    driver.core.learn_site({"kv-cluster": "old", "kv-standby": "1"}, "a:1", 0.0)
    driver._on_fork()
    stage.core, driver.core.spawn_survey = driver.core, stage.surveys.append
    stage.core.sites.tick(3.0)
    stage.survey(3.0)
    assert stage.core.routes.cluster == cluster


def test_after_five_idle_seconds_no_call_goes_to_the_old_site():
    stage = Stage("new")
    calls = [stage.put(5.0), stage.put(5.0)]
    assert [type(next(each)) for each in calls] == [Sleep, Sleep]
    stage.survey(5.0)
    assert {each.send(Event(5.01, 0.5)).address for each in calls} == {NODES["new"]}
    assert not stage.surveys


def test_a_busy_client_waits_for_no_survey_and_no_client_waits_twice_for_a_silent_endpoint():
    stage = Stage("silent")
    assert next(stage.put(3.0)).address == NODES["old"]
    stage.survey(3.0)
    assert next(stage.put(30.0)).address == NODES["old"]


def test_endpoints_that_are_the_addresses_of_nodes_need_no_survey():
    stage = Stage("old", endpoints=[NODES["old"]])
    assert (next(stage.put(30.0)).request.headers["KV-Cluster"], stage.surveys) == ("old", [])


def test_routes_are_taken_only_from_the_present_cluster():
    routes = Stage("old").core.routes
    for document in (routes_of("new"), routes_of("old") | {"cluster": None}):
        with pytest.raises(Garbled, match="another cluster"):
            routes.learn(document, 1.0)
    routes.learn(routes_of("old") | {"epoch": 2}, 1.0)
    assert (routes.cluster, routes.epoch) == ("old", "2")


def test_the_retry_of_a_first_write_says_that_its_cluster_is_unknown():
    core = ClientCore(Routes(["a:1", "b:1", "c:1"]), Sessions(lambda: "5"), is_routing=False)
    core.spawn_survey = pytest.fail
    plan = execute(core, op.put("k", "v").as_call(), 5.0, Event(0.0, 0.5))
    sends = [next(plan), *(plan.send(Event.of(0.1, 0.5, answer(each))) for each in ("dead", "silent"))]
    assert [each.request.headers["KV-Cluster"] for each in sends] == ["any", "any", "unknown"]


def site_that_gets(method, target, states):
    """Runs a new client's first call, with a survey at each pause. Returns the cluster that serves it."""
    stage = Stage(*states.split(", "), endpoints=("a:1", NODES["old"], "c:1"))
    stage.core = ClientCore(Routes(list(stage.states)), Sessions(lambda: "5"), is_routing=False)
    stage.core.spawn_survey = stage.surveys.append
    plan, now = execute(stage.core, api_calls.fetch(method, target), 5.0, Event(0.0, 0.5)), 0.0
    effect = next(plan)
    while True:
        if isinstance(effect, Sleep):
            if stage.surveys:
                stage.survey(now)
            now += effect.seconds
            effect = plan.send(Event(now, 0.5))
            continue
        state = stage.states[effect.address]
        found, cluster = answer(state), state.partition(" ")[0]
        if state not in WITHOUT_ID and effect.request.headers["KV-Cluster"] not in ("any", cluster):
            found = Reply(421, {}, b'{"code": "wrong-route", "reason": "other-cluster"}')
        elif state not in WITHOUT_ID and effect.request.target == target:
            return cluster
        effect = plan.send(Event.of(now, 0.5, found))


@pytest.mark.parametrize(
    "target", ["/v1/users/a?token=a.1", "/v1/roles/r", "/v1/auth", "/v1/quotas/q", "/v1/followers/m"]
)
@pytest.mark.parametrize(
    ("states", "cluster"),
    [
        ("old standby, old standby, new", "new"),
        ("old standby, silent, new", "new"),
        ("new, old standby", "new"),
        ("dead, old standby, new", "new"),
        ("old standby without the token, dead, new", "new"),
        ("old standby", "old"),
        ("old standby, old standby", "old"),
        ("old standby, dead", "old"),
    ],
)
def test_users_and_quotas_are_those_of_the_writable_site_if_it_is_named(target, states, cluster):
    assert [site_that_gets(method, target, states) for method in ("GET", "PUT")] == [cluster] * 2


@pytest.mark.parametrize("source", ["dead", "silent", "new closed"])
def test_a_standby_gets_no_change_of_users_in_place_of_its_source(source):
    states = f"old standby, old standby, {source}"
    with pytest.raises(Unavailable, match="c:1 to no writable cluster"):
        site_that_gets("DELETE", "/v1/users/a", states)
    assert site_that_gets("GET", "/v1/users", states) == "old"
    assert site_that_gets("POST", "/v1/cluster/promote", states) == "old"
