"""Continues shards that have permanently lost their majority from the best remaining copy.

Only an operator can order this, because the cluster cannot know that the lost nodes will never return. Start
reading at `steps.py`.
"""
