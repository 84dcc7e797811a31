"""`doctor` and `top` scrape a node whose name is silent."""

from contextlib import closing

from kvstore.cli.monitoring.samples import scrape
from tests.support.names import Dns


def test_scrapes_give_up_on_a_silent_name_and_share_its_look_up(monkeypatch):
    with closing(Dns(monkeypatch)) as dns:
        errors = {scrape("unscraped.test:7401", 0.01).error for _ in range(3)}
        assert errors == {"the look-up of its name takes too long"}
        assert dns.running_max["unscraped.test"] <= 1
