"""Patroni with two PostgreSQL servers."""

from contextlib import ExitStack

import pytest

from tests.programs.patroni import Server
from tests.programs.running import eventually
from tests.support.other_user import open_place

pytestmark = [pytest.mark.programs, pytest.mark.timeout(900)]


def test_patroni_switches_over_and_fails_over_when_the_lease_ends(store, tmp_path):
    leader, replica = ("Leader", "running"), ("Replica", "streaming")
    with open_place() as place, ExitStack() as servers:
        first = Server("first", place, tmp_path, store.addresses)
        servers.callback(first.crash)
        first.wait_until_primary()
        second = Server("second", place, tmp_path, store.addresses)
        servers.callback(second.crash)
        eventually(lambda: first.states() == {"first": leader, "second": replica})
        first.sql("create table steps as select 1 as step")
        eventually(lambda: second.sql("select * from steps") == ["1"])

        store.disturb()

        assert "Successfully" in first.patronictl("switchover", "--candidate=second", "--force")
        second.wait_until_primary()
        eventually(lambda: first.states() == {"first": replica, "second": leader})
        second.sql("insert into steps values (2)")
        eventually(lambda: first.sql("select * from steps") == ["1", "2"])

        second.crash()
        first.wait_until_primary()
        first.sql("insert into steps values (3)")
        assert first.sql("select * from steps") == ["1", "2", "3"]
        eventually(lambda: first.states() == {"first": leader})
        # Patroni writes its history one loop after the promotion.
        eventually(lambda: first.new_leaders()[-1:] == ["first"])
        assert first.new_leaders() == ["second", "first"], "no other change of leader"
