"""Makes the reference pages from the code. `python -m tests.reference` rewrites them."""
