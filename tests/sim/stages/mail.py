"""A scripted cluster with the work queue `mail`."""

import json

from tests.sim.stages.script import N1, Script

ONCE = {"KV-Session": "a" * 32, "KV-Sequence": "1"}


class Mail(Script):
    def __init__(self, nodes=1, **options):
        super().__init__(nodes=nodes, **options)
        self.start()

    def post(self, action, headers=None, at=N1, **body):
        sent = json.dumps(body).encode() if body else b""
        return json.loads(self.ask(at, "POST", f"/v1/queues/mail/{action}", sent, headers).body or "null")

    def fill(self, values, **options):
        return self.post("batch", items=[{"value": each, **options} for each in values])["results"]

    def listed(self, state, cursor=""):
        page = json.loads(self.ask(N1, "GET", f"/v1/queues/mail/{state}?cursor={cursor}").body)
        return page["items"] + (self.listed(state, page["next"]) if page["next"] else [])
