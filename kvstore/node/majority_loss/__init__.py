"""Shards whose majority is lost for good go on from the best copy that is left.

    plan.py        which shards, and from which copy
    settling.py    what becomes of transactions that reach into such a shard
    copies.py      what a node does with its copies
    steps.py       the whole, step by step, from the node that was asked

Only an operator orders it: nobody else can know that the others never come back.
"""
