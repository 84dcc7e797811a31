"""Recovers shards that have permanently lost their majority, each from its best surviving replica.

Only an operator can order this, because the cluster cannot know that the lost nodes will never return. Start
reading at `steps.py`.
"""
