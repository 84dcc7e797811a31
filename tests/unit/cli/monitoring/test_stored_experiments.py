"""What `kvctl doctor` and `apply` say of stored experiments that cannot work."""

import json
from types import SimpleNamespace

from kvstore.cli.monitoring import stored_experiments


def finding_for(**documents):
    items = [
        SimpleNamespace(key=f"_experiments/{name}".encode(), value=json.dumps(each).encode())
        for name, each in documents.items()
    ]
    return stored_experiments.check(SimpleNamespace(scan=lambda prefix: items))


def targeting(**conditions):
    return {"variants": {"a": 1}, "target": {"total": conditions}}


def test_doctor_names_what_cannot_work():
    _, state, text, _ = finding_for(comma=targeting(ge="1,200"), never=targeting(ge=2, lt=1), unreadable=7)
    assert state == stored_experiments.WARNING
    assert "comma.target.total.ge" in text
    assert "never.target.total" in text
    assert finding_for(code=targeting(eq="ON"), good=targeting(ge=1200)).state == stored_experiments.OK


def test_a_file_is_applied_again_although_its_stored_experiment_would_be_refused(run, cluster):
    text = b"e: {variants: {a: 1, b: 1}, traffic: 1%, hash: fnv1a-mod100}"
    document = {"variants": {"a": 1, "b": 1}, "traffic": "1%", "hash": "fnv1a-mod100"}
    cluster.fill({b"_experiments/e": json.dumps(document).encode()})
    again = run("experiment", "apply", "-", stdin=text + b"\nnew: {enabled: true}")
    assert (again.exit_code, "it is stored already" in again.stderr) == (0, True)
    assert run("experiment", "apply", "-", stdin=text.replace(b"1%", b"3%")).exit_code == 2
