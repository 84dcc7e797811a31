"""`kvctl cluster change-readers`, which lists and retires continuous backups and mirrors."""

import click

from kvstore.cli import output
from kvstore.cli.cluster.responses import as_object
from kvstore.cli.command import Command
from kvstore.cli.global_settings import Settings
from kvstore.client.transport import codec

TIMEOUT_S = 10.0
ROUTE = "/v1/followers"


@click.command("change-readers", cls=Command)
@click.option("--retire", metavar="NAME", help="Forget this reader, which has stopped for good.")
def readers(settings: Settings, retire: str | None) -> None:
    """List the continuous backups and mirrors that follow the cluster, and how far each lags.

    A reader stays listed after it has stopped, and its growing lag raises an alert, until you retire it.
    One that still runs is listed again at once.

    \b
    Examples:
      kvctl cluster change-readers
      kvctl cluster change-readers --retire offsite
    """
    timeout_s = settings.timeout(TIMEOUT_S)
    with settings.client() as client:
        if retire is not None:
            target = f"{ROUTE}/{codec.path_segment(codec.key_bytes(retire))}"
            client.fetch("DELETE", target, timeout=timeout_s)
            settings.hint(f"retired {retire}")
            return
        found = as_object(client.fetch("GET", ROUTE, timeout=timeout_s), ROUTE)
    if settings.form() != "table":
        settings.show(found)
    elif found["followers"]:
        rows = ([each["name"], f"{each['lag_ms'] / 1000:,.1f}s"] for each in found["followers"])
        output.table(["CHANGE READER", "LAG"], rows)
    else:
        settings.hint("the cluster has no change readers")
