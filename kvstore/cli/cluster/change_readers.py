"""`kvctl cluster change-readers`, which lists and retires continuous backups and mirrors."""

from contextlib import closing

import click

from kvstore.cli import output
from kvstore.cli.cluster.responses import as_object
from kvstore.cli.command import Command
from kvstore.cli.global_settings import Settings
from kvstore.client import api_calls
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
    with closing(settings.driver(TIMEOUT_S, is_long=False)) as driver:
        if retire is not None:
            target = f"{ROUTE}/{codec.path_segment(codec.key_bytes(retire))}"
            driver.call(api_calls.fetch("DELETE", target), None)
            settings.hint(f"retired {retire}")
            return
        found = as_object(driver.call(api_calls.fetch("GET", ROUTE), None), ROUTE)
    if settings.form() != "table":
        settings.show(found)
    elif found["followers"]:
        rows = ([each["name"], f"{each['lag_ms'] / 1000:,.1f}s"] for each in found["followers"])
        output.table(["CHANGE READER", "LAG"], rows)
    else:
        settings.hint("the cluster has no change readers")
