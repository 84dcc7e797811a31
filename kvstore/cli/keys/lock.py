"""`kvctl lock` and `elect`."""

import logging
import math
import signal
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from typing import TYPE_CHECKING, Any

import click

from kvstore.cli import exit_codes, output
from kvstore.cli.arguments import value_argument, value_of
from kvstore.cli.command import Command, require_unix, warn_unused
from kvstore.cli.failures import Failure, Quiet
from kvstore.cli.global_settings import DURATION, DURATION_OR_ZERO, Settings
from kvstore.cli.keys.kv import key_of
from kvstore.cli.keys.lock_holders import free_holder, show_holders
from kvstore.cli.processes.child import TERMINATING, graceful_termination, run_while_held
from kvstore.cli.waiting import INTERVAL_S, show_status
from kvstore.client.coordination import ClaimQueue
from kvstore.client.transport import codec
from kvstore.errors import KvError, NotFound

if TYPE_CHECKING:
    from kvstore.client.blocking.client import Client
    from kvstore.client.blocking.coordination import Held

# Silence the client's warning, because kvctl reports a lost lock in its own words.
logging.getLogger("kvstore.client.locks").addHandler(logging.NullHandler())

_TTL = click.option(
    "--ttl",
    type=DURATION,
    default=10.0,
    help="If kvctl dies, release after this time.  [default 10s]",
)
_WAIT = click.option(
    "--wait",
    type=DURATION_OR_ZERO,
    callback=lambda _context, _option, seconds: math.inf if seconds is None else seconds,
    help="How long to wait in the queue; 0 tries once.  [default: no limit]",
)
_SHOW = click.option("--show", is_flag=True, help="Only print who holds NAME, since when, and who waits.")
_FREE = click.option(
    "--free",
    type=click.IntRange(1),
    metavar="FENCE",
    help="Take NAME from the holder with this fence, which --show prints. For administrators.",
)
_GRACE = click.option(
    "--grace",
    type=DURATION_OR_ZERO,
    default=5.0,
    help="If the lock is lost: time between SIGTERM and SIGKILL for CMD.  [default 5s]",
)


@click.command(cls=Command)
@click.argument("name")
@click.argument("command", nargs=-1, type=click.UNPROCESSED, metavar="[-- CMD...]")
@click.option(
    "--permits",
    type=click.IntRange(1),
    default=1,
    metavar="N",
    help="A semaphore: N callers may hold it at once. All must give the same N.  [default 1]",
)
@click.option("--value", metavar="TEXT", help="The holder's name.  [default: HOST:PID]")
@_SHOW
@_FREE
@_TTL
@_WAIT
@_GRACE
def lock(
    settings: Settings,
    name: str,
    command: tuple[str, ...],
    permits: int,
    value: str | None,
    show: bool,
    free: int | None,
    ttl: float,
    wait: float,
    grace: float,
) -> None:
    """Acquire the lock NAME, run CMD, and release the lock. Waiters acquire it in the order of their arrival.

    CMD gets the lock's name in KVCTL_LOCK and its fence in KVCTL_FENCE. The fence is a number greater than
    that of every earlier holder. The resource that the lock protects should reject a lower fence, because a
    paused program cannot know that it has lost its lock.

    The lock is renewed every third of --ttl, and at least every 10 s. If renewal fails for a whole TTL, or
    the lock is lost or freed, CMD and its child processes get SIGTERM, and SIGKILL after --grace. kvctl
    forwards signals to them, and releases the lock when they have exited.

    Without CMD, kvctl prints the fence and holds the lock until it is interrupted. To list the locks that are
    held, run `kvctl ls _locks/`.

    \b
    Exit codes: CMD's own; 4 if the lock was not acquired; 1 if it was lost; 3 if --show finds it free;
    4 if no holder has the fence of --free.

    \b
    Examples:
      kvctl lock backup -- sh -c 'echo "my fence is $KVCTL_FENCE"'
      kvctl lock nightly --wait 0 -- echo "nobody else does it"
      kvctl lock deploy --ttl 30s --wait 1m -- true
      kvctl lock exports --permits 3 -- echo "one of at most three"
      kvctl lock deploy --show || echo "it is free"
    """
    if show or free:
        option = "--show" if show else "--free"
        if command or (show and free):
            raise click.UsageError(f"{option} takes no {'CMD' if command else '--free'}")
        warn_unused(f"with {option}", "permits", "value", "ttl", "wait", "grace")
        _show_or_free(settings, ClaimQueue.lock(_as_utf8(name)), f"lock {name}", free)
        return
    if command:
        require_unix("kvctl lock with a command")
    elif name in ("ls", "list"):
        settings.tell(f"this acquires a lock named {name}; `kvctl ls _locks/` lists the locks that are held")
    holder = None if value is None else key_of(value)
    with graceful_termination(), settings.client(is_long=True) as client, ExitStack() as holding:
        with _showing_queue(settings, client, ClaimQueue.lock(_as_utf8(name)), name):
            held = holding.enter_context(
                client.semaphore(_as_utf8(name), permits, ttl=ttl, wait=wait, value=holder)
            )
        settings.hint(f"lock {name} is held, fence {held.fence}")
        code = _hold(settings, held, command, grace, f"lock {name}", {"KVCTL_LOCK": name})
    raise Quiet(code)


@click.command(cls=Command)
@click.argument("name")
@value_argument(required=False)
@click.argument("command", nargs=-1, type=click.UNPROCESSED, metavar="[-- CMD...]")
@click.option("--observe", is_flag=True, help="Print the leader of NAME, now and after every change.")
@_SHOW
@_FREE
@_TTL
@_WAIT
@_GRACE
def elect(
    settings: Settings,
    name: str,
    value: str | None,
    is_text: bool,
    is_file: bool,
    command: tuple[str, ...],
    observe: bool,
    show: bool,
    free: int | None,
    ttl: float,
    wait: float,
    grace: float,
) -> None:
    """Campaign in the election NAME, and run CMD as its leader. Observers see VALUE. Without CMD, kvctl
    prints the fence and leads until it is interrupted.

    Without VALUE, print the current leader's value, or exit 3 if there is no leader. With --observe, print
    one line for every change of leader, and an empty line when there is none.

    Fences, renewal, loss, signals, --show and --free work as described in `kvctl lock --help`. CMD gets
    KVCTL_FENCE, KVCTL_ELECTION and KVCTL_VALUE.

    \b
    Exit codes: CMD's own; 4 if not elected within --wait; 1 if leadership was lost; 3 if there is no leader.

    \b
    Examples:
      kvctl elect scheduler "$HOSTNAME" -- sh -c 'echo "leading with fence $KVCTL_FENCE"'
      kvctl elect scheduler me --wait 5s -- true
      kvctl elect scheduler || echo "nobody leads"
      kvctl elect scheduler --observe --timeout 2s -o jsonl
    """
    if show or free:
        if value is not None or observe or (show and free):
            raise click.UsageError("give only one of VALUE, --observe, --show and --free")
        warn_unused("without VALUE", "ttl", "wait", "grace")
        _show_or_free(settings, ClaimQueue.election(_as_utf8(name)), f"leadership of {name}", free)
        return
    if observe or value is None:
        if value is not None:
            raise click.UsageError("--observe takes no VALUE and no CMD")
        warn_unused("without VALUE", "ttl", "wait", "grace")
        _show_leader(settings, _as_utf8(name), observe)
        return
    if command:
        require_unix("kvctl elect with a command")
    candidate = value_of(value, is_text=is_text, is_file=is_file)
    with graceful_termination(), settings.client(is_long=True) as client, ExitStack() as holding:
        with _showing_queue(settings, client, ClaimQueue.election(_as_utf8(name)), name):
            held = holding.enter_context(client.elect(_as_utf8(name), candidate, ttl=ttl, wait=wait))
        settings.hint(f"elected {name}, fence {held.fence}")
        variables = {"KVCTL_ELECTION": name, "KVCTL_VALUE": value}
        code = _hold(settings, held, command, grace, f"leadership of {name}", variables)
    raise Quiet(code)


def _show_or_free(settings: Settings, queue: ClaimQueue, what: str, fence: int | None) -> None:
    if fence is None:
        show_holders(settings, queue, what)
    else:
        free_holder(settings, queue, what, fence)


def _showing_queue(
    settings: Settings, client: Client, queue: ClaimQueue, name: str
) -> AbstractContextManager[None]:
    def status() -> str:
        try:
            found = client.fetch("GET", queue.path, timeout=INTERVAL_S)
            why = f"held with fence {found['fence']}, {found['waiting']} in the queue"
            if holder := output.printable(codec.octets(found, "value")):
                why += f"; the holder is {holder}"
        except NotFound:
            why = "free"
        except KvError as error:
            why = error.detail
        return f"waiting for {queue.what} {name}: {why}"

    return show_status(status, is_quiet=settings.is_quiet)


def _hold(
    settings: Settings,
    held: Held,
    command: tuple[str, ...],
    grace_s: float,
    what: str,
    variables: dict[str, str],
) -> int:
    if command:
        found = variables | {"KVCTL_FENCE": str(held.fence)}
        return run_while_held(command, found, held.lost, grace_s, what)

    warn_unused("without CMD", "grace")

    def announce() -> None:
        settings.show_value(held.fence, {"fence": held.fence, "token": held.token})

    _wait(held.lost, announce)
    if held.lost.is_set():
        raise Failure(f"{what} was lost", exit_codes.FAILURE)
    return exit_codes.INTERRUPTED


def _wait(lost: threading.Event, announce: Callable[[], None]) -> None:
    """Blocks until the lock is lost or a signal asks kvctl to exit.

    `announce` prints the lock's fencing number. It is called only after the signal handlers are installed, so
    a script may send a signal as soon as it has read that number."""
    lost_or_ended = threading.Event()

    def end(number: int, frame: object) -> None:
        lost_or_ended.set()

    def pass_on() -> None:
        lost.wait()
        lost_or_ended.set()

    threading.Thread(target=pass_on, daemon=True).start()
    before = {number: signal.signal(number, end) for number in (signal.SIGINT, *TERMINATING)}
    try:
        announce()
        while not lost_or_ended.wait(INTERVAL_S):
            pass  # On Windows, signal handlers run only between waits.
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def _show_leader(settings: Settings, name: str, observe: bool) -> None:
    if not observe:
        with settings.client() as client:
            leader = client.leader(name)
        if leader is None:
            raise Failure(f"election {name} has no leader", exit_codes.NOT_FOUND)
        _show(settings, leader)
        return
    with (
        settings.client(is_long=True) as client,
        client.observe(name, timeout=settings.timeout_if_given()) as seen,
    ):
        for leader in seen:
            _show(settings, leader)


def _show(settings: Settings, leader: Any) -> None:
    form = settings.form("raw")
    if form == "raw":
        output.bare(b"" if leader is None else leader.value, settings.output, is_line=True)
    elif leader is None:
        output.show(form, {"value": None, "fence": None})
    else:
        output.show(form, output.named_bytes("value", leader.value) | {"fence": leader.fence})


def _as_utf8(name: str) -> str:
    """Decodes an argument as UTF-8, regardless of the locale."""
    return key_of(name).decode("utf-8", "surrogateescape")
