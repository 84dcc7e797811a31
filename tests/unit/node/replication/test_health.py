"""Every short history of findings leads to the state that its evidence calls for."""

from itertools import product

from kvstore.node.replication.health import RIGHTS, Health, State

EVENTS = {
    "bad scrub": lambda health: health.damaged("a scrub"),
    "bad read": lambda health: health.damaged("a read", in_read=True),
    "good scrub": Health.scrubbed_intact,
    "dispute": lambda health: health.compared(is_disputed=True),
    "agreement": lambda health: health.compared(is_disputed=False),
    "verdict": Health.condemned,
}


def test_a_finding_is_undone_only_by_evidence_of_its_own_kind() -> None:
    reached = set()
    for history in product(EVENTS, repeat=4):
        health, last = Health(), dict.fromkeys(EVENTS, -1)
        for number, event in enumerate(history):
            health, last[event] = EVENTS[event](health), number
        is_wrong = "verdict" in history
        is_damaged = is_wrong or "bad read" in history or last["bad scrub"] > last["good scrub"]
        may = RIGHTS[health.state]
        assert health.is_disputed == (last["dispute"] > last["agreement"] and not is_wrong), history
        assert may.serve == may.vote == may.send_snapshot == (health.damage is None) != is_damaged, history
        assert may.lead != is_wrong, history
        assert may.vouch != (is_damaged or health.is_disputed), history
        reached.add(health.state)
    assert reached == {*State}
