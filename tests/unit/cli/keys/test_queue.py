"""kvctl queue."""

import json
import os

import pytest

from kvstore.cli.monitoring import stored_schedules
from kvstore.client import Client
from kvstore.client.blocking.driver import Driver
from tests.unit.cli.conftest import Run


def answer(run: Run, *arguments: str):
    done = run("queue", *arguments, "-o", "json")
    assert done.exit_code == 0, done.stderr
    return json.loads(done.stdout)


def test_dead_letters_are_listed_put_back_and_deleted(run: Run) -> None:
    ids = [str(answer(run, "put", "q", value)["id"]) for value in "abc"]
    for _ in ids:
        token = answer(run, "take", "q", "--max-deliveries", "1")["token"]
        assert run("queue", "release", "q", token, "--error", "no\x1bink").exit_code == 0
    first, *others = answer(run, "dead", "q")["items"]
    assert (first, len(others)) == (
        {"id": int(ids[0]), "deliveries": 1, "error": "no\x1bink", "value": "a"},
        2,
    )
    assert "no\\x1bink" in run("queue", "dead", "q", "-o", "table").stdout
    assert run("queue", "ls", "-o", "table").stdout.split()[-5:] == ["q", "0", "0", "3", "-"]
    assert answer(run, "retry", "q", ids[1]) == {"retried": 1}
    for command in ("retry", "discard"):
        codes = [run("queue", command, "q", *rest).exit_code for rest in ([ids[1]], [], [ids[0], "--all"])]
        assert codes == [3, 2, 2]
    assert answer(run, "discard", "q", "--all") == {"deleted": 2}
    assert answer(run, "peek", "q") == {"id": int(ids[1]), "deliveries": 0, "value": "b"}


def test_a_delayed_item_is_held_and_an_export_says_that_it_is_left_out(run: Run) -> None:
    assert run("export").stderr == ""
    answer(run, "put", "q", "later", "--delay", "1h")
    assert run("queue", "peek", "q").exit_code == 3
    assert answer(run, "ls")["queues"] == [{"name": "q", "waiting": 0, "held": 1, "dead": 0, "oldest_s": 0}]
    for prefix, count in (("", 1), ("q", 1), ("_kvstore/", 1), ("other", 0)):
        done = run("export", prefix)
        assert (done.exit_code, done.stdout, done.stderr.count("queues are not exported")) == (0, "", count)


def test_running_and_delayed_items_are_listed_and_cancelled(run: Run) -> None:
    ids = [answer(run, "put", "q", "a\x1b", "--delay", delay)["id"] for delay in ("0", "1h")]
    answer(run, "take", "q", "--ordered", "--ttl", "1h")
    for state, item_id, time in zip(("running", "delayed"), ids, ("age_s", "due_in_s"), strict=True):
        [item] = answer(run, state, "q")["items"]
        assert (item["id"], item.keys()) == (item_id, {"id", "deliveries", time, "value", "error"})
        assert "a\\x1b" in run("queue", state, "q", "-o", "table").stdout
        assert [run("queue", "cancel", "q", str(item_id)).exit_code for _ in "12"] == [0, 3]


def test_a_job_that_waits_for_its_retry_says_why_it_failed(run: Run) -> None:
    answer(run, "put", "q", "job")
    token = answer(run, "take", "q", "--ttl", "1h")["token"]
    run("queue", "release", "q", token, "--delay", "1h", "--error", "no route")
    assert [each["error"] for each in answer(run, "delayed", "q")["items"]] == ["no route"]
    assert "no route" in run("queue", "delayed", "q", "-o", "table").stdout


def test_waiting_items_are_listed_and_cancelled(run: Run) -> None:
    ids = [answer(run, "put", "q", value)["id"] for value in "abc"]
    answer(run, "take", "q", "--ttl", "1h")
    codes = [run("queue", "cancel", "q", str(each), "--if-unstarted").exit_code for each in (ids[0], ids[2])]
    assert codes == [3, 0]
    assert answer(run, "waiting", "q")["items"] == [
        {"id": ids[1], "deliveries": 0, "error": "", "value": "b"}
    ]


def test_a_schedule_is_declared_listed_and_removed_and_left_out_of_an_export(run: Run) -> None:
    done = run(
        "queue", "schedule", "q", "new-year", "v", "--cron", "0 0 1 1 *", "--timezone", "UTC", "--once"
    )
    assert (done.exit_code, done.stdout) == (0, "")
    [found] = answer(run, "schedules")["schedules"]
    assert (found["name"], found["last_slot"], found["next_slot"][4:]) == (
        "new-year",
        None,
        "-01-01T00:00:00Z",
    )
    assert "0 0 1 1 *" in run("queue", "schedules", "q", "-o", "table").stdout
    done = run("export")
    assert (done.stdout, "schedules are not exported" in done.stderr) == ("", True)
    assert "either" in run("queue", "schedule", "q", "never", "v").stderr
    assert [run("queue", "unschedule", "q", "new-year").exit_code for _ in "12"] == [0, 3]


def test_the_list_and_doctor_say_that_no_program_declares_a_schedule(run: Run, monkeypatch) -> None:
    run("queue", "schedule", "q", "nightly", "v", "--cron", "@daily", "--timezone", "UTC", "--once")
    with Client.from_env() as kv:
        for declared_s, state in ((600, "ok"), (0, "warning")):
            monkeypatch.setattr("kvstore.node.schedule_survey.DECLARED_S", declared_s)
            assert answer(run, "schedules")["schedules"][0]["is_declared"] == (state == "ok")
            assert (finding := stored_schedules.check(kv)).state == state
    assert "no running program declares nightly of queue q" in finding.found


@pytest.mark.slow
def test_a_schedule_prints_the_id_of_each_job_until_it_is_interrupted(run: Run, monkeypatch) -> None:
    pause = Driver.pause

    def until_two_jobs(driver: Driver, seconds: float) -> None:
        with Client(*os.environ["KVCTL_ENDPOINTS"].split(",")) as kv:
            if kv.queue("q").length() == 2:
                raise KeyboardInterrupt
        pause(driver, seconds)

    monkeypatch.setattr(Driver, "pause", until_two_jobs)
    printed = run("queue", "schedule", "q", "tick", "v", "--every", "1s").stdout.split()
    assert printed == [str(each["id"]) for each in answer(run, "waiting", "q")["items"]]
    assert len(printed) == 2
