"""The parts of a node (`node.py`). Each builds, runs and checks the components of one subject."""
