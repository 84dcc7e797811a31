"""`kvctl node vouch`: the operator's word that a data directory may take part in Raft as it is."""

import time
from collections.abc import Callable
from typing import Final

import click

from kvstore.cli import exit_codes, output
from kvstore.cli.command import Command
from kvstore.cli.failures import Failure
from kvstore.cli.global_settings import Settings
from kvstore.errors import Fatal
from kvstore.files import Locked, OsFiles, explained, join

ANSWER_S: Final = 5.0
"""A running node that waits takes the operator's word within this time."""
ELECTION_S: Final = 10.0
"""If the word was all that they needed, the node's shards have leaders within this time."""
POLL_S: Final = 0.1
STOPPED: Final = "may start"
IGNORED: Final = "did not wait"
LEADERLESS: Final = "votes, but has no leader"


@click.command(cls=Command, short_help="Let a node vote that waits, or was refused as a copy.")
@click.argument("directory", metavar="DIR", type=click.Path(exists=True, file_okay=False))
@click.option("--yes", "is_sure", is_flag=True, help="Vouch; without it, only show for which nodes.")
def vouch(settings: Settings, directory: str, is_sure: bool) -> None:
    """Vouch for the data directory DIR, so that its node votes although its peers cannot tell whether it is
    an older copy, or know that it is one. If it or another running node is one, acknowledged writes can be
    lost: starting the node that it waits for, or replacing it, is safer.

    Run this on the node's machine. A node that waits votes at once. A stopped one may start although it is an
    older copy; if it then waits, run this again. No other node is contacted or removed. The word counts once,
    and for all cores of the machine. The exit code is 7 if a shard of the node has no leader 10 s later.

    \b
    Examples:
      kvctl node vouch /var/lib/kvstore/n3
      kvctl node vouch /var/lib/kvstore/n3 --yes
    """
    files = OsFiles()
    try:
        nodes = _nodes_in(files, directory)
        states = _vouch(files, list(nodes)) if is_sure else dict.fromkeys(nodes, "unchanged")
    except OSError as error:
        raise Failure(explained(error)) from error
    except Fatal as error:
        raise Failure(str(error)) from error
    rows = [{"node": node, "directory": path, "state": states[path]} for path, node in nodes.items()]
    settings.show_rows("nodes", rows, ("node", "directory", "state"))
    if not is_sure:
        output.say(
            "nothing is changed yet: add --yes. If this is an older copy, acknowledged writes can be lost"
        )
    elif LEADERLESS in states.values():
        raise Failure(
            "the node votes, but some of its shards still have no leader",
            exit_codes.CHECK_FAILED,
            "run `kvctl doctor`: if it says that another node waits, vouch on that node's machine",
        )
    elif STOPPED in states.values():
        settings.tell("start the node. If it then waits for one that you cannot start, run this again")
    elif IGNORED in states.values():
        settings.tell(
            "a node that does not wait ignores the word, and so does one that hangs: see its /readyz"
        )


def _nodes_in(files: OsFiles, directory: str) -> dict[str, str]:
    """The data directories of the machine's nodes, each with its node's id."""
    from kvstore.node.boot.identity import FILE, decode_identity, refuse_removed
    from kvstore.node.cores.directories import directory_of, extra_cores

    if not files.exists(join(directory, FILE)):
        raise Failure(f"{directory} is not a node's data directory: it has no file {FILE!r}")
    paths = [directory_of(directory, core) for core in (1, *extra_cores(files, directory))]
    found = {path: join(path, FILE) for path in paths if files.exists(join(path, FILE))}
    identities = {path: decode_identity(files.read(file), file) for path, file in found.items()}
    refuse_removed(identities[directory], directory)
    return {path: identity.node for path, identity in identities.items() if identity.is_member}


def _vouch(files: OsFiles, paths: list[str]) -> dict[str, str]:
    """Returns the state of each directory. A running node that does not wait must not keep the word, or it
    would count for a later wait."""
    from kvstore.node.rollback import vouched

    running = [path for path in paths if _is_running(files, path)]
    words = {path: vouched.give(files, path) for path in paths}
    _wait_while(lambda: any(vouched.find(files, path) for path in running), ANSWER_S)
    states = dict.fromkeys(paths, STOPPED) | dict.fromkeys(running, "votes")
    for path in running:
        if vouched.find(files, path):
            vouched.take_back(files, path, words[path])
            states[path] = IGNORED
    _wait_while(lambda: any(vouched.is_leaderless(files, path) for path in running), ELECTION_S)
    return states | {path: LEADERLESS for path in running if vouched.is_leaderless(files, path)}


def _wait_while(holds: Callable[[], bool], limit_s: float) -> None:
    until = time.monotonic() + limit_s
    while holds() and time.monotonic() < until:
        time.sleep(POLL_S)


def _is_running(files: OsFiles, path: str) -> bool:
    from kvstore.node.boot.identity import LOCK

    if not files.exists(join(path, LOCK)):
        return False
    try:
        files.lock(join(path, LOCK)).release()
    except Locked:
        return True
    return False
