"""Requests to a port that are prepared at one time, and sent at another."""

from tests.sim.states.table import OK


class PortCaller:
    """Each row gets its own, whose `name` no other row uses. It runs on the thread of the nodes.

    Calling it returns a *request*: a function that sends it, and returns a function that polls for the
    answer. That gives None, or the outcome and the content."""

    def __init__(self, cluster, name):
        self.name, self._cluster = name, cluster
        self.node, self.options = "n1", {}
        """Where a request goes, and what is added to it. Both are read when it is sent."""

    @property
    def _process(self):
        return self._cluster._sim.processes[self.node]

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
