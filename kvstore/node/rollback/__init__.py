"""Keeps an older copy of a data directory out of Raft, because it has forgotten votes and acknowledgements.

    marks.py      the counter by which peers recognise an older copy, or vouch for a directory
    rejoining.py  lets the replicas of a started node take part again
    log_ends.py   answers the question of a started peer
    answers.py    decides from the peers' answers which replicas may, and what they must not vote for
    vouched.py    the operator's word

The argument is in `docs/decisions/0020-a-started-node-asks-before-it-votes.md`.
"""
