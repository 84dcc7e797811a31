"""`kvgateway`: run the API gateway."""

import argparse
import os
import signal
import sys
from collections.abc import Sequence
from datetime import UTC, datetime

from kvstore import __version__
from kvstore.base import windows
from kvstore.base.config.errors import ConfigError, printable
from kvstore.base.runtime.log_lines import log_to_stderr
from kvstore.gateway.certificates import GatewayCertificates
from kvstore.gateway.config.loading import Source, as_config_error, load

OK, USAGE = 0, 2
WORKERS_MAX = 256


def main(arguments: Sequence[str] | None = None) -> None:
    if refusal := windows.refusal("kvgateway"):
        sys.exit(refusal)
    # SIGHUP means "reload". Ignore the signal until the server handles it, or it would kill a starting
    # process.
    signal.signal(signal.SIGHUP, lambda number, frame: None)
    sys.exit(run(sys.argv[1:] if arguments is None else arguments))


def run(arguments: Sequence[str]) -> int:
    """Parse the command line, run the gateway, return the exit code."""
    parser = command_line()
    options = parser.parse_args(arguments)
    log_to_stderr(options.log_level.upper())
    if options.config is None and not os.environ.get("KVGATEWAY_ROUTES"):
        parser.error("expected --config FILE, or KVGATEWAY_ROUTES='/api/*=http://127.0.0.1:9000'")
    source = Source(options.config, dict(os.environ))
    from kvstore.gateway import server

    try:
        with as_config_error(source):
            loaded = load(source)
        if not options.check and options.workers == 1:
            return server.run(source, loaded)
        server.check(source, loaded)
        if not options.check:
            from kvstore.gateway.workers.supervisor import Supervisor

            return server.run_loop(Supervisor(source, loaded, options.workers).run())
    except ConfigError as error:
        _complain(str(error))
        return USAGE
    settings = loaded.settings
    certificates = GatewayCertificates(loaded.certificate, loaded.store_dates)
    for warning in settings.warnings() + certificates.warnings(datetime.now(UTC).timestamp()):
        _complain(f"warning: {warning}")
    print(f"{settings.file}: good")  # noqa: T201
    return OK


def command_line() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="kvgateway", description="Run an API gateway in front of your services."
    )
    parser.add_argument(
        "--config", metavar="FILE", help="the gateway.yaml; optional if KVGATEWAY_ROUTES is set"
    )
    parser.add_argument("--check", action="store_true", help="validate the configuration and exit")
    parser.add_argument(
        "--workers",
        metavar="N",
        type=_worker_count,
        default=1,
        help="processes that serve: one for each core (default: 1)",
    )
    parser.add_argument(
        "--log-level",
        default="info",
        choices=["debug", "info", "warning", "error"],
        help="the lowest level that is logged (default: info)",
    )
    parser.add_argument(
        "--version", action="version", version=f"kvgateway {__version__}", help="print the version"
    )
    return parser


def _worker_count(text: str) -> int:
    if not (text.isdecimal() and 1 <= int(text) <= WORKERS_MAX):
        raise argparse.ArgumentTypeError(f"expected a number from 1 to {WORKERS_MAX}, found {text!r}")
    return int(text)


def _complain(text: str) -> None:
    print(f"kvgateway: {printable(text)}", file=sys.stderr)  # noqa: T201


if __name__ == "__main__":
    main()
