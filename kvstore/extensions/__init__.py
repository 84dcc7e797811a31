"""Applications that run inside a node. Each folder declares an `Extension`, and `registry.py` lists them."""
