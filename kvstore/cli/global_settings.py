"""The global settings of one kvctl run, and the clients built from them.

A context is a named section of contexts.toml. A setting comes from the first of these that has it: the
option, the context named by --context, the environment, the context named by KVCTL_CONTEXT, the default.
"""

import os
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from kvstore.cli import exit_codes
from kvstore.cli.failures import Failure
from kvstore.cli.output import hint, say, show, show_rows
from kvstore.errors import InvalidArgument
from kvstore.units import seconds_of

if TYPE_CHECKING:
    import ssl
    from pathlib import Path

    from kvstore.base.tls.client import ClientTls
    from kvstore.client.blocking.client import Client
    from kvstore.client.blocking.driver import Driver

DEFAULT_ENDPOINTS = "127.0.0.1:7401"
DEFAULT_TIMEOUT_S = 5.0
DURATION_S_MAX = 1e9
"""About 30 years. Much longer durations would overflow the system's timers."""


class Duration(click.ParamType):  # type: ignore[type-arg]  # generic from click 8.4 on
    """Parses "750ms", "5s", "1m" or a plain number into seconds."""

    name = "duration"

    def __init__(self, *, may_be_zero: bool = False) -> None:
        self._may_be_zero = may_be_zero

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        seconds = seconds_of(str(value).strip())
        if seconds is None:
            self.fail(f'{value!r}: expected a duration like "750ms", "5s" or "1m"', param, ctx)
        if self._may_be_zero and seconds == 0:
            return 0.0
        if not 0 < seconds <= DURATION_S_MAX:
            self.fail(f"{value!r}: expected a duration above zero, and at most 30 years", param, ctx)
        return seconds


DURATION = Duration()
DURATION_OR_ZERO = Duration(may_be_zero=True)


class Credential(NamedTuple):
    """A token, or the file that holds it, or neither."""

    token: str | None = None
    file: str | None = None


def exported_credential(variable: str) -> Credential:
    """Reads `variable` and `variable`_FILE. An empty one counts as unset."""
    token, file = (os.environ.get(name, "").strip() or None for name in (variable, f"{variable}_FILE"))
    if token and file:
        raise click.UsageError(f"set {variable} or {variable}_FILE, not both")
    return Credential(token, file)


@dataclass
class Settings:
    """The global options of one run. A field is None if its option was not given."""

    endpoints: str | None = None
    timeout_s: float | None = None
    output: str | None = None
    context: str | None = None
    ca_file: str | None = None
    cert_file: str | None = None
    key_file: str | None = None
    accepts_stale: bool = False
    is_quiet: bool = False
    has_color: bool = True
    sources: dict[str, str] = field(default_factory=dict)
    """The option or environment variable that supplied each setting, like "--timeout" or "KVCTL_TIMEOUT"."""
    kept: dict[tuple[object, ...], Client] | None = field(default=None, repr=False)
    """In `kvctl shell`: the clients that stay open from one command to the next, by their settings."""
    _context: dict[str, Any] | None = field(default=None, repr=False)
    _tls: dict[tuple[str | None, ...], ClientTls] = field(default_factory=dict, repr=False)
    """By the names of the files. A long command makes new clients, perhaps while a file is half written."""

    def form(self, default: str = "table") -> str:
        return self.output or default

    def show(self, fields: Mapping[str, Any]) -> None:
        """Prints a command's result in the chosen output format."""
        show(self.form(), fields)

    def show_value(self, value: object, fields: Mapping[str, Any]) -> None:
        """Prints a result that scripts capture: by default only `value`, and `fields` with -o."""
        if self.form("raw") == "raw":
            click.echo(value)
        else:
            self.show(fields)

    def show_rows(self, name: str, rows: Iterable[Mapping[str, Any]], columns: Sequence[str]) -> None:
        show_rows(self.form(), name, rows, columns)

    def show_on_request(self, fields: Mapping[str, Any]) -> None:
        """Prints the result of a command that is silent unless an output format was chosen."""
        if self.output is not None:
            self.show(fields)

    def hint(self, text: str) -> None:
        """Prints a message for a person: on stderr, if that is a terminal and --quiet was not given."""
        hint(text, is_quiet=self.is_quiet)

    def tell(self, text: str) -> None:
        """Prints a message on stderr, also into a pipe, unless --quiet was given."""
        if not self.is_quiet:
            say(f"kvctl: {text}")

    def fetch(self, method: str, path: str, body: Any = None) -> Any:
        """Sends one request with a client of its own, and returns the decoded response."""
        with self.client() as client:
            return client.fetch(method, path, body)

    def endpoint_list(self) -> list[str]:
        """Returns HOST:PORT or https://HOST:PORT of each endpoint. Raises UsageError for a malformed one."""
        from kvstore.client.transport.routes import address_of, speaks_tls

        found = self._given("endpoints", self.endpoints)
        sources = self.sources.get("endpoints", "--endpoints")
        if found is None:
            in_context = self._from_context().get("endpoints", DEFAULT_ENDPOINTS)
            found = ",".join(in_context) if isinstance(in_context, list) else in_context
            sources = f"endpoints of [{self.context}] in {contexts_file()}"
        try:
            addresses = [
                ("https://" if speaks_tls(each) else "") + address_of(each)
                for each in found.split(",")
                if each.strip()
            ]
        except InvalidArgument as error:
            raise click.UsageError(f"{sources}: {error}") from error
        if not addresses:
            raise click.UsageError(f"{sources}: expected HOST:PORT, with commas between several")
        return addresses

    def timeout(self, default_s: float = DEFAULT_TIMEOUT_S) -> float:
        return self._given("timeout", self.timeout_s) or self._from_context().get("timeout") or default_s

    def timeout_if_given(self) -> float | None:
        """Returns the timeout of --timeout or KVCTL_TIMEOUT, for work that otherwise has no deadline. A
        timeout in contexts.toml is ignored, because it is meant for single requests."""
        return self._given("timeout", self.timeout_s)

    def client(self, *, is_long: bool = False, token: str | None = None) -> Client:
        """Returns a client. By default the client suits a few calls: it sends them to any endpoint, without
        first fetching the routing table.

        `is_long` is for long-running commands: the client discovers all nodes and keeps retrying while they
        fail. `token` replaces the user's own."""
        return self._client(self.endpoint_list(), is_long=is_long, token=token)

    def client_of(self, address: str) -> Client:
        """Returns a client for one specific node, at the address that `/v1/routes` lists."""
        is_tls = self.endpoint_list()[0].startswith("https://")
        return self._client([f"https://{address}" if is_tls else address], is_long=False)

    def _client(self, endpoints: list[str], *, is_long: bool, token: str | None = None) -> Client:
        from kvstore.client.blocking.client import Client

        credential = Credential(token) if token else self.credential()

        def make(kind: type[Client]) -> Client:
            return kind(
                *endpoints,
                timeout=self.timeout(),
                direct=is_long,
                patient=is_long,
                tls=self._client_tls(endpoints, has_token=any(credential)),
                token=credential.token,
                token_file=credential.file,
                stale=self.accepts_stale,
            )

        if self.kept is None or is_long:
            return make(Client)
        from kvstore.cli.kept_client import KeptClient

        key: tuple[object, ...] = (*endpoints, self.timeout(), credential, self.accepts_stale)
        key += tuple(map(self._file, ("ca", "cert", "key")))
        if key not in self.kept:
            self.kept[key] = make(KeptClient)
        return self.kept[key]

    def driver(self, default_s: float, *, is_long: bool) -> Driver:
        """Like `client`, but returns the lower-level driver, for calls that `Client` has no method for.
        Calls without a key use only the given endpoints. If those are tunnels, the addresses that the nodes
        announce could lead to another cluster."""
        from kvstore.client.blocking.driver import Driver

        endpoints, credential = self.endpoint_list(), self.credential()
        return Driver(
            tuple(endpoints),
            self.timeout(default_s),
            is_routing=is_long,
            is_patient=is_long,
            trust=self._client_tls(endpoints),
            token=credential.token,
            token_file=credential.file,
            accepts_stale=self.accepts_stale,
        )

    def token(self) -> str | None:
        """Returns the token as it is now, for requests that no client sends."""
        from kvstore.client.transport.token_file import TokenFile

        token, file = self.credential()
        return token if file is None else TokenFile(file).current()

    def credential(self) -> Credential:
        """There is no option for the token, because `ps` shows command lines."""
        in_context = self._credential_in_context()
        is_overridden = self.sources.get("context") == "--context" and any(in_context)
        # If --context has overridden KVCTL_ENDPOINTS, the exported token is meant for another cluster.
        is_for_others = self.endpoints is not None and self._given("endpoints", self.endpoints) is None
        exported = Credential() if is_overridden or is_for_others else exported_credential("KVCTL_TOKEN")
        return exported if any(exported) else in_context

    def _credential_in_context(self) -> Credential:
        context = self._from_context()
        return Credential(context["token"].strip() if "token" in context else None, context.get("token_file"))

    def tls(self, endpoints: list[str]) -> ssl.SSLContext | None:
        """Returns the TLS context for these endpoints, or None if none uses https. Raises Failure."""
        found = self._client_tls(endpoints)
        return None if found is None else found.context

    def _client_tls(self, endpoints: list[str], *, has_token: bool = False) -> ClientTls | None:
        files = {name: self._file(name) for name in ("ca", "cert", "key")}
        if not any(each.startswith("https://") for each in endpoints):
            if given := [f"--{name}" for name in files if self.sources.get(name) == f"--{name}"]:
                raise click.UsageError(f"{given[0]} is for endpoints that begin with https://")
            if files["ca"] and (has_token or any(self.credential())):
                source = self.sources.get("ca") if files["ca"] == self.ca_file else f"ca of [{self.context}]"
                raise click.UsageError(
                    f"{source} is set, but the token would be sent unencrypted: begin the endpoints with "
                    "https://, or leave the CA out"
                )
            return None
        from kvstore.base.tls.certificates import CertificateError
        from kvstore.base.tls.client import ClientTls

        if (paths := tuple(files.values())) not in self._tls:
            try:
                self._tls[paths] = ClientTls.of_files(*paths)
            except CertificateError as error:
                raise Failure(str(error), exit_codes.USAGE) from error
        return self._tls[paths]

    def _file(self, name: str) -> str | None:
        found: str | None = self._given(name, getattr(self, f"{name}_file"))
        if name == "key" and self.sources.get(name) == "KVCTL_KEY" and "KVCTL_EVENT" in os.environ:
            found = None  # under `watch --exec`, KVCTL_KEY is the changed key, not a file
        return self._from_context().get(name) if found is None else found

    def _given[Value](self, name: str, value: Value | None) -> Value | None:
        """Returns `value`, or None if it came from an environment variable that --context overrides."""
        if self.sources.get(name) == f"--{name}" or self.sources.get("context") != "--context":
            return value
        context = self._from_context()
        # If the context supplies the certificate, a private key from the environment would not match it.
        has_own_key = name == "key" and "cert" in context and self.sources.get("cert") != "--cert"
        return None if name in context or has_own_key else value

    def _from_context(self) -> dict[str, Any]:
        if self._context is None:
            self._context = {} if self.context is None else read_context(self.context)
        return self._context


def contexts_file() -> Path:
    from pathlib import Path  # late, so that one-shot commands start faster

    base = os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config"
    return Path(base) / "kvctl" / "contexts.toml"


def read_context(name: str) -> dict[str, Any]:
    """Reads and validates the section `[name]` of the contexts file. Raises Failure."""
    import tomllib

    from kvstore.base.user_files import read_file, text_of

    path = contexts_file()
    step = f'write {path} with a section [{name}] and endpoints = ["host:port", …]'
    try:
        contexts = tomllib.loads(text_of(read_file(str(path))))
    except FileNotFoundError:
        raise Failure(f"context {name!r}: there is no {path}", exit_codes.USAGE, step) from None
    except (OSError, ValueError) as error:
        raise Failure(f"{path}: {error}", exit_codes.USAGE, step) from error
    except RecursionError:
        raise Failure(f"{path}: nested too deeply", exit_codes.USAGE, step) from None
    context = contexts.get(name)
    if not isinstance(context, dict):
        known = ", ".join(sorted(contexts)) or "none"
        raise Failure(f"context {name!r} is not in {path}; known: {known}", exit_codes.USAGE, step)
    unknown = set(context) - {"endpoints", "timeout", "ca", "cert", "key", "token", "token_file"}
    if unknown:
        raise Failure(
            f"{path}: [{name}] has unknown settings: {', '.join(sorted(unknown))}", exit_codes.USAGE
        )
    if "token" in context and "token_file" in context:
        raise Failure(f"{path}: [{name}]: expected token or token_file, not both", exit_codes.USAGE)
    for setting, value in context.items():
        where = f"{path}: {setting} of [{name}]"
        if setting == "timeout":
            try:
                context[setting] = DURATION.convert(value, None, None)
            except click.BadParameter as error:
                raise Failure(f"{where}: {error.message}", exit_codes.USAGE) from None
            continue
        texts = value if setting == "endpoints" and isinstance(value, list) else [value]
        if not all(isinstance(each, str) and "\0" not in each for each in texts):
            raise Failure(f"{where}: expected text in quotes", exit_codes.USAGE)
    return context
