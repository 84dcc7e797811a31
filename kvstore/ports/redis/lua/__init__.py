"""Runs the scripts of the Redis port: Lua 5.1 in a sandbox, in a child process of the node.

`process.py` is the node's side. `child.py`, `sandbox.py` and the Lua files run in the child, and only they
need `lupa`.
"""
