"""Every command that the console prints is run by a shell, as it is printed."""

import os
import pty
import re
import subprocess
import sys
from importlib import resources
from urllib.parse import quote, urlencode

import click
import pytest
from playwright.sync_api import expect

from kvstore.cli.main import cli
from tests.support.console import CHROMIUM, Api, bury, put, stored
from tests.support.kvctl import run_kvctl
from tests.support.local_cluster import PROJECT, served_cluster

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not CHROMIUM, reason="needs chromium")]

EMPTY_PAGES = [
    "leases",
    "locks",
    "policies",
    "caches",
    "experiments",
    "tokens",
    "activity",
    "queues",
    "queues?schedules=1",
]
AWKWARD_NAMES = ("two words", """it's "$HOME" `id` \\ * é""", "--all", "-", "~", "#x")
ONLY_NAMING = ("spaces.js", "sign_in.js")
"""These files name a command in a sentence, without arguments."""


def mentions():
    """Each file of the console, with each text in it that begins like a command."""
    for file in resources.files("kvstore.ports.http").joinpath("ui").iterdir():
        for text in re.findall(
            r"\b(?:kvctl|kvstored|kvgateway|etcdctl|redis-cli|curl) [^\"`\n]+", file.read_text()
        ):
            yield file.name, text


class Shell:
    def __init__(self, cluster, directory):
        self.ran = []
        self._directory = directory
        self._environment = os.environ | {"KVCTL_ENDPOINTS": cluster.client["n1"], "PYTHONPATH": str(PROJECT)}

    def start(self, line, **options):
        assert line.startswith("kvctl ")
        words = ["sh", "-c", f'exec "$0" -m kvstore.cli {line.removeprefix("kvctl ")}', sys.executable]
        return subprocess.Popen(words, cwd=self._directory, env=self._environment, text=True, **options)

    def run(self, line, **blanks):
        """Runs `line` at a terminal that answers yes, with its words in capitals filled in."""
        self.ran.append(line)
        keyboard, terminal = pty.openpty()
        with open(keyboard, "wb", buffering=0) as typed, open(terminal, "rb") as stdin:
            typed.write(b"y\n")
            filled = " ".join(blanks.get(word, word) for word in line.split(" "))
            with self.start(filled, stdin=stdin, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
                said, _ = process.communicate(timeout=120)
        assert process.returncode == 0, f"{filled}: {said}"


def printed(page, cluster, address):
    page.goto("about:blank")
    page.goto(cluster.url("n1", f"/ui/#/{address}"))
    return page.locator("main code", has_text=re.compile("^kvctl ")).text_content()


def test_every_printed_command_works(page, tmp_path):
    (tmp_path / "limits.yaml").write_text("api: {by: user, rate: 100/minute}")
    (tmp_path / "flags.yaml").write_text("banner: {enabled: true}")
    with served_cluster(tmp_path / "cluster", nodes=1, shards=1) as cluster:
        api, shell = Api(cluster.url("n1")), Shell(cluster, tmp_path)
        for address in EMPTY_PAGES:
            shell.run(printed(page, cluster, address))
            page.reload()
            if address != "locks":  # That command has ended, and released its lock.
                expect(page.locator("section.card").first.locator("tbody tr")).to_have_count(1)
        for name in AWKWARD_NAMES:
            bury(api, name, "job")
            query = urlencode({"name": name.replace("\\", "\\\\"), "dead": 1})
            shell.run(printed(page, cluster, f"queue?{query}"))
            assert api("GET", f"/v1/queues/{quote(name, safe='')}")["waiting"] == 1, name
        undo_a_delete(page, cluster, shell, tmp_path / "archive")
    for file, text in mentions():
        if file in ONLY_NAMING:
            assert run_kvctl(*text.split()[1:], "--help").exit_code == 0, text
        else:
            assert any(line.startswith(text) for line in shell.ran), f"{file} prints {text!r}: run it here"


def test_the_remedies_of_the_overview_name_commands_and_options_that_exist():
    """They are prose with blanks, and most would change the cluster, so they are only looked up."""
    checks = resources.files("kvstore.service.diagnosis").joinpath("checks.py").read_text()
    remedies = re.findall(r"kvctl ([a-z][\w -]*)", checks)
    assert len(remedies) > 20
    for remedy in remedies:
        words, command = remedy.split(), cli
        while isinstance(command, click.Group) and words:
            command = command.get_command(click.Context(command), words.pop(0))
        assert command is not None, remedy
        options = {name for each in command.params for name in (*each.opts, *each.secondary_opts)}
        assert {word for word in words if word.startswith("--")} <= options, remedy


def undo_a_delete(page, cluster, shell, archive):
    def records_beyond(time):
        newest = re.search(
            r"^newest +(\S+)", run_kvctl("backup", "inspect", str(archive), "-o", "table").stdout, re.M
        )
        return newest is not None and newest[1] > time

    api = Api(cluster.url("n1"))
    put(api, b"undone/1", b"kept")
    with shell.start(f"kvctl backup follow {archive.name}") as archiver:
        try:
            cluster.wait_until(lambda: records_beyond(""), 60, "there is no archive", 0.2)
            api("DELETE", "/v1/kv?prefix=undone/&confirm=1")
            line = printed(page, cluster, "audit?match=undone/1")
            time = page.locator("tbody code").first.inner_text()
            cluster.wait_until(lambda: records_beyond(time), 60, "the archive lags", 0.2)
        finally:
            archiver.terminate()
    shell.run(line, ARCHIVE=archive.name, TIME=time, PREFIX="undone/")
    assert stored(api, b"undone/1")["value"] == b"kept"
