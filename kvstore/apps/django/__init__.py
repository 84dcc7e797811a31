"""A cache backend and a session engine for Django, which its settings name by their paths."""
