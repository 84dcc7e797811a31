"""When the cluster is considered unreachable, on a clock that the test controls."""

import pytest

from kvstore.apps.breaker import ELECTION_S, OUTAGE_FAILURES, SILENCE_S, CircuitBreaker
from kvstore.apps.limits.asking import ask
from kvstore.client.transport.codec import pack
from kvstore.client.transport.exchange import Event, Failure, Fault, Reply, Send, Sleep
from kvstore.client.transport.plan import ClientCore
from kvstore.client.transport.routes import Routes
from kvstore.client.transport.session import Sessions
from kvstore.errors import InvalidArgument, NoLeader, Unavailable
from tests.support.limit_replies import ALLOWED, NO_LEADER, reply


def test_after_five_failures_one_request_a_second_is_tried():
    breaker = CircuitBreaker()
    for number in range(OUTAGE_FAILURES):
        assert breaker.may_ask(10.0 + number)
        breaker.failed(10.0 + number, 10.5 + number)
    assert not breaker.may_ask(14.6)
    assert breaker.may_ask(15.5)
    assert [breaker.may_ask(at) for at in (15.6, 16.4, 16.5, 16.6)] == [False, False, True, False]
    breaker.answered()
    assert all(breaker.may_ask(16.6) for _ in range(3))


def test_an_answer_between_failures_makes_them_no_outage():
    breaker = CircuitBreaker()
    for _ in range(3 * OUTAGE_FAILURES):
        breaker.failed(1.0, 1.5)
        if not breaker.may_ask(1.5):
            pytest.fail("an answer had come")
        breaker.answered()


def test_an_election_is_waited_for_once():
    breaker = CircuitBreaker()
    assert breaker.timeout_s(10.0) == ELECTION_S
    breaker.failed(10.0, 10.5)
    assert breaker.timeout_s(10.5) == ELECTION_S - 0.5
    assert breaker.timeout_s(20.0) == SILENCE_S


class Cluster:
    """Drives a plan against nodes whose responses come from `answer`."""

    def __init__(self, answer):
        self.now, self.sent = 100.0, []
        self.answer = answer
        self.breaker = CircuitBreaker()
        self.core = ClientCore(Routes(("127.0.0.1:1", "127.0.0.1:2")), Sessions(lambda: "s" * 32))

    def ask(self, *checks, limit_s=5.0):
        outcomes = {}
        plan = ask(
            self.core,
            self.breaker,
            [pack(each) for each in checks],
            outcomes.setdefault,
            limit_s,
            Event(self.now, 0.5),
        )
        event = None
        try:
            while True:
                effect = plan.send(event)
                if isinstance(effect, Sleep):
                    self.now += effect.seconds
                    event = Event(self.now, 0.5)
                elif isinstance(effect, Send):
                    self.sent.append(effect)
                    took_s, outcome = self.answer(self)
                    self.now += min(took_s, effect.timeout_s)
                    if took_s > effect.timeout_s:
                        outcome = Failure(Fault.TIMED_OUT, "")
                    is_reply = isinstance(outcome, Reply)
                    event = Event(self.now, 0.5, **{"reply" if is_reply else "failure": outcome})
        except StopIteration:
            return outcomes


def test_frozen_nodes_cost_half_a_second():
    cluster = Cluster(lambda cluster: (9.0, None))
    with pytest.raises(Unavailable, match=r"no node has answered for 0\.5 s"):
        cluster.ask({"user": "ann"})
    assert cluster.now == 100.0 + SILENCE_S
    assert cluster.breaker.timeout_s(cluster.now) < ELECTION_S


def test_one_frozen_node_fails_one_request_and_delays_few():
    cluster = Cluster(lambda cluster: (9.0 if cluster.sent[-1].address.endswith(":1") else 0.1, ALLOWED))
    with pytest.raises(Unavailable):
        cluster.ask({"user": "ann"})
    for _ in range(300):
        assert cluster.ask({"user": "ann"}) == {0: {"allowed": True}}
    assert 303 < len(cluster.sent) < 310


def test_the_frozen_leader_does_not_end_the_wait_for_an_election():
    answers = iter([(0.1, NO_LEADER), (9.0, None), (0.1, ALLOWED)])
    cluster = Cluster(lambda _: next(answers))
    assert cluster.ask({"user": "ann"}) == {0: {"allowed": True}}
    assert len({effect.request.headers["KV-Sequence"] for effect in cluster.sent}) == 1


def test_a_second_silent_node_ends_the_wait():
    cluster = Cluster(lambda cluster: (0.1 if len(cluster.sent) == 1 else 9.0, NO_LEADER))
    for sent_count in (3, 4, 5):
        with pytest.raises(Unavailable, match="no node has answered"):
            cluster.ask({"user": "ann"})
        assert len(cluster.sent) == sent_count


def test_nodes_that_refuse_connections_cost_no_more():
    cluster = Cluster(lambda cluster: (0.001, Failure(Fault.NOT_SENT, "refused")))
    with pytest.raises(Unavailable):
        cluster.ask({"user": "ann"})
    assert 100.0 + SILENCE_S <= cluster.now <= 101.0


def test_an_election_delays_the_verdict():
    cluster = Cluster(lambda cluster: (0.4, NO_LEADER if cluster.now < 101.5 else ALLOWED))
    assert cluster.ask({"user": "ann"}) == {0: {"allowed": True}}
    assert 101.5 < cluster.now < 100.0 + ELECTION_S
    assert len({effect.request.headers["KV-Sequence"] for effect in cluster.sent}) == 1


def test_a_caller_may_have_less_time():
    cluster = Cluster(lambda cluster: (0.05, NO_LEADER))
    with pytest.raises(NoLeader):
        cluster.ask({"user": "ann"}, limit_s=0.2)
    assert cluster.now <= 100.2


def test_a_check_that_is_settled_does_not_wait_for_the_others():
    both = reply(200, {"results": [{"allowed": True}, {"status": 503, "code": "no-leader", "detail": ""}]})
    later = reply(200, {"results": [{"allowed": False}, {"allowed": True}]})
    cluster = Cluster(lambda cluster: (0.1, both if len(cluster.sent) == 1 else later))
    assert cluster.ask({"user": "ann"}, {"user": "bob"}) == {0: {"allowed": True}, 1: {"allowed": True}}


def test_a_refusal_of_the_request_is_an_answer():
    cluster = Cluster(lambda cluster: (0.1, reply(400, {"code": "invalid-argument", "detail": "cost"})))
    for _ in range(OUTAGE_FAILURES + 1):
        with pytest.raises(InvalidArgument):
            cluster.ask({"user": "ann"})
    assert cluster.breaker.may_ask(cluster.now)


@pytest.mark.parametrize("recovers", [True, False])
@pytest.mark.parametrize("node_count", [1, 3])
def test_silence_counts_from_the_last_answer_to_any_request(recovers, node_count):
    def answer(cluster):
        cluster.breaker.heard_at = 100.25
        return 0.1 if recovers and len(cluster.sent) > 1 else 9.0, ALLOWED

    cluster = Cluster(answer)
    cluster.core.routes = Routes(tuple(f"127.0.0.1:{number + 1}" for number in range(node_count)))
    if recovers:
        assert cluster.ask({"user": "ann"}) == {0: {"allowed": True}}
    else:
        with pytest.raises(Unavailable):
            cluster.ask({"user": "ann"})
        assert cluster.now == pytest.approx(100.25 + SILENCE_S)
