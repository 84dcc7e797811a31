"""Real nodes for the tests of users' programs. pytest loads this at every start, so it imports nothing."""
