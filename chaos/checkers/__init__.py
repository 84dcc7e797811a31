"""Checkers: each decides for one kind of history whether its answers are allowed."""
