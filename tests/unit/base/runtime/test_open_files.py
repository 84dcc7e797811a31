"""File descriptors go to the store first, then to connections. `tests/integration` tests a real node."""

from unittest.mock import patch

import pytest

from kvstore.base.runtime.open_files import (
    BACKLOG_MAX,
    BACKLOG_MIN,
    CONNECTIONS_MIN,
    OWN_FILES,
    PEER_FILES,
    SPARE_TABLES_MAX,
    TABLES_MAX,
    TABLES_MIN,
    TABLET_FILES,
    files_advised,
    share,
    spare_files,
)


def used(tablets: int, peers: int, tables: int) -> int:
    return OWN_FILES + PEER_FILES * peers + tablets * (TABLET_FILES + tables)


def test_with_files_in_plenty_everybody_gets_all() -> None:
    shares = share(1 << 20, 17, 2, 16_384)
    assert shares is not None
    assert (shares.tables, shares.connections, shares.backlog) == (
        TABLES_MAX + SPARE_TABLES_MAX,
        16_384,
        BACKLOG_MAX,
    )
    assert not shares.is_tight


@pytest.mark.parametrize("tablets", [2, 17, 65, 1025])
def test_what_is_advised_is_enough_for_all(tablets: int) -> None:
    shares = share(files_advised(tablets, 8, 16_384), tablets, 8, 16_384)
    assert shares is not None
    assert (shares.tables, shares.connections) == (TABLES_MAX, 16_384)


@pytest.mark.parametrize("files", [512, 1024, 4096, 20_000])
@pytest.mark.parametrize("tablets", [2, 17, 65, 300])
def test_no_more_is_given_away_than_there_is(files: int, tablets: int) -> None:
    shares = share(files, tablets, 2, 16_384)
    if shares is None:
        assert used(tablets, 2, 0) + CONNECTIONS_MIN + BACKLOG_MIN > files
        return
    total = used(tablets, 2, shares.tables) + shares.connections + shares.backlog
    assert shares.tables >= TABLES_MIN
    assert (total > files) == shares.is_tight
    assert shares.connections >= CONNECTIONS_MIN


def test_too_few_files_to_open_the_tablets_are_no_share_at_all() -> None:
    """4096 shards need more than 24,000 files even when they are empty."""
    assert share(20_000, 4097, 2, 16_384) is None
    assert share(64_000, 4097, 2, 16_384) is not None
    assert files_advised(4097, 2, 16_384) > 200_000


def test_tablets_in_memory_leave_the_files_to_connections() -> None:
    shares = share(1024, 0, 2, 16_384)
    assert shares is not None
    assert shares.connections + shares.backlog == 1024 - used(0, 2, 0)


@pytest.mark.parametrize(("free", "is_short"), [(260, False), (129, True)])
def test_files_are_short_only_without_room_for_a_flush_of_each_tablet(free: int, is_short: bool) -> None:
    with patch("os.sysconf", return_value=4096), patch("os.listdir", return_value=[""] * (4096 - free)):
        assert (spare_files(tablets=129) < 0) == is_short
