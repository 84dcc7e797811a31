"""Scripted clusters, which bring a story to the state that it needs."""
