"""The mark of a data directory that the cluster has refused as a duplicate."""

import errno
import os
from random import Random
from unittest.mock import patch

import pytest

from kvstore.node.boot import refusal
from kvstore.node.boot.identity import DataDirectory, DirectoryRefused
from kvstore.types import NodeId
from tests.support.sim_files import SimFiles

N1 = NodeId("n1")


def used_disk() -> SimFiles:
    files = SimFiles()
    DataDirectory.open(files, "/data", "demo", N1).release()
    return files


@pytest.mark.parametrize("seed", range(4))
def test_the_mark_outlasts_a_power_cut_until_it_is_deleted(seed: int) -> None:
    files = used_disk()
    assert "/data/refused keeps" in refusal.remember(files, "/data")
    files.crash(Random(seed))
    with pytest.raises(DirectoryRefused, match=r"or replace the node.*kvctl node vouch /data --yes"):
        refusal.check(files, "/data", N1)
    files.remove("/data/refused")
    refusal.check(files, "/data", N1)


def test_a_second_refusal_is_no_error_and_offline_commands_can_open_the_directory() -> None:
    files = used_disk()
    assert refusal.remember(files, "/data") == refusal.remember(files, "/data")
    assert DataDirectory.open(files, "/data", "demo", N1).identity.node == N1


@pytest.mark.parametrize("step", ["create", "sync_dir"])
@pytest.mark.parametrize(("number", "remedy"), [(errno.ENOSPC, "make room"), (errno.EROFS, "mount it")])
def test_a_mark_that_cannot_be_written_is_reported(step: str, number: int, remedy: str) -> None:
    files = used_disk()
    with patch.object(SimFiles, step, side_effect=OSError(number, os.strerror(number))):
        told = refusal.remember(files, "/data")
    assert told.startswith(f"The refusal could not be recorded ({os.strerror(number)}: {remedy}")
