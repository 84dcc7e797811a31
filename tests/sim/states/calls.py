"""Requests to a port that are prepared at one time, and sent at another."""

from tests.sim.states.table import OK


class PortCaller:
    """Each row gets its own, whose `name` no other row uses. It runs on the thread of the nodes.

    Calling it returns a *request*: a function that sends it, and returns a function that polls for the
    answer. That gives None, or the outcome and the content."""

    def __init__(self, cluster, name):
        self.name, self._cluster, self._process = name, cluster, cluster._sim.processes["n1"]

    def do(self, /, *arguments, **keywords):
        """Sends a request that prepares the row, and returns its content."""
        poll = self(*arguments, **keywords)()
        self._cluster._run_until(poll)
        outcome, content = poll()
        assert outcome == OK, (arguments, outcome)
        return content


def outcome_in(text, outcomes):
    """An error that the table does not know stands for itself."""
    return next((outcome for start, outcome in outcomes.items() if text.startswith(start)), text)
