"""A copy of a node's subscriber counts, under replies that are late, lost and out of order."""

from random import Random

import pytest

from kvstore.ports.redis.engine.audience import Counts, Kind
from kvstore.ports.redis.service import census
from kvstore.wire.peer import SubscribersRequest


@pytest.mark.parametrize("seed", range(4))
def test_a_copy_with_a_lease_equals_the_counts_at_its_position(seed, monkeypatch):
    monkeypatch.setattr(census, "PAGE_BYTES", 200)
    rng, journal, own, copy = Random(seed), census._Journal(1), Counts(), census._Copy(0)
    states, requests, replies, leased_count = [Counts().of], [], [], 0
    for step in range(3000):
        if rng.random() < (0.9 if step % 500 < 100 else 0.1):
            change = (
                rng.choice(list(Kind)),
                b"%d" % (step // 50 + rng.randrange(8)),
                rng.choice((0, 0, 0, 1, 2)),
            )
            own.set(*change)
            journal.add(*change)
            states.append({kind: dict(counts) for kind, counts in own.of.items()})
        elif rng.random() < 0.4:
            requests.append(SubscribersRequest(step, copy.process, copy.floor, copy.position))
        elif requests and rng.random() < 0.5:
            replies.append(journal.reply_to(requests.pop(rng.randrange(len(requests)))))
            del requests[:-3]
        elif replies and copy.take(replies.pop(rng.randrange(len(replies))), 1.0) and copy.valid_until:
            assert copy.counts.of == states[copy.position]
            leased_count += 1
    assert leased_count > 50


def test_the_journal_forgets_subscriptions_that_have_ended(monkeypatch):
    monkeypatch.setattr(census, "PAGE_BYTES", 1000)
    journal = census._Journal(1)
    for number in range(5000):
        journal.add(Kind.CHANNEL, b"%d" % number, 1)
        journal.add(Kind.CHANNEL, b"%d" % number, 0)
    assert len(journal._rows) < 100
