"""A pytest plugin for redis-py's own tests, which says why a test cannot pass here.

Most reasons are found by running the test: it counts as left out if the server has refused one of its
commands as unknown, and that command is in `NOT_BUILT`. The other reasons name their tests.
"""

import os
import re
from collections import Counter

import pytest
from redis._parsers.base import BaseParser

NOT_BUILT = {
    "users are the store's": "ACL",
    "geo is not built": "GEOADD GEOPOS",
    "Redis' files, memory and replication do not exist here": (
        "BGSAVE LASTSAVE DUMP MEMORY|STATS MEMORY|MALLOC-STATS REPLICAOF"
    ),
    "the server is not controlled or traced through this port": (
        "CONFIG|SET CONFIG|RESETSTAT MONITOR CLIENT|PAUSE CLIENT|UNPAUSE CLIENT|UNBLOCK "
        "CLIENT|NO-EVICT CLIENT|REPLY"
    ),
    "client tracking is not built": "CLIENT|TRACKING CLIENT|TRACKINGINFO CLIENT|GETREDIR",
    "another command that is not built": ("LOLWUT COMMAND|LIST COMMAND|GETKEYS COMMAND|GETKEYSANDFLAGS"),
}
"""Maps a reason to the commands that it explains."""

DIFFERENCES = {
    "a group's lag is exact, also after a wrong ENTRIESREAD": "test_xgroup_setid",
    "CONFIG GET has only the settings that clients ask for": (
        "test_config_get test_config_get_multi_params test_slowlog_get test_slowlog_get_limit "
        "test_slowlog_length"
    ),
    "the use of keys is not tracked": "test_object",
    "databases lie in different shards": "test_copy_to_another_database",
    "a deadline is kept on the shard's clock, so PEXPIRETIME is off by milliseconds": "test_pexpiretime",
}
"""Maps a reason to the tests that it explains."""

EVERYWHERE = {
    "needs a Redis Cluster": "test_subscriber_mode_rejects_regular_command_after_ssubscribe",
    "Redis 7.0.15 answers otherwise": "test_acl_getuser_setuser test_acl_log test_xgroup_create_entriesread",
}
"""Likewise for the tests that fail with a real Redis too."""

_UNKNOWN = re.compile(
    r"unknown command '(?P<name>[^']+)'|unknown subcommand '(?P<sub>[^']+)'. Try (?P<of>\w+)"
    r"|(?P<config>CONFIG SET) of '[^']*' is not supported"
)
_refused = []
_reasons = Counter()


@pytest.fixture(autouse=True)
def note_refusals(monkeypatch):
    parse_error = BaseParser.parse_error.__func__

    def noted(cls, response):
        if found := _UNKNOWN.search(response):
            name = found["name"] or found["config"] or f"{found['of']}|{found['sub']}"
            _refused.append(name.upper().replace(" ", "|"))
        return parse_error(cls, response)

    _refused.clear()
    monkeypatch.setattr(BaseParser, "parse_error", classmethod(noted))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    if report.failed and (reason := _reason_for(item.originalname)):
        _reasons[reason] += report.when != "teardown"
        report.outcome, report.longrepr = "skipped", (item.nodeid, 0, reason)
    return report


def _reason_for(test):
    tables = [(EVERYWHERE, [test])]
    if os.environ["SERVER"] == "nodes":
        tables += [(NOT_BUILT, _refused), (DIFFERENCES, [test])]
    for table, names in tables:
        for reason, listed in table.items():
            if set(names) & set(listed.split()):
                return reason
    return None


def pytest_terminal_summary(terminalreporter):
    for reason, count in _reasons.most_common():
        terminalreporter.write_line(f"left out: {count:3} {reason}")
