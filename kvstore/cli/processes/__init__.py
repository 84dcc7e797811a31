"""Runs and stops child processes, for the commands that take a command to run and for `demo`."""
