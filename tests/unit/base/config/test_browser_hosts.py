"""The setting `browser_hosts`."""

import pytest

from kvstore.base.config import ConfigError, as_tree, parse_config

FILE = "cluster: c\nreplication: 1\nnodes: [{id: a, client: 'h:1', peer: 'h:2'}]\n"


def test_a_variable_replaces_the_list_and_joining_nodes_get_it():
    environment = {"KVSTORE_BROWSER_HOSTS": "kv.example.com, *.example.org"}
    config = parse_config(FILE + "browser_hosts: [other.example]", environment=environment)
    assert as_tree(config)["browser_hosts"] == ["kv.example.com", "*.example.org"]


@pytest.mark.parametrize("host", ["http://kv.example", "kv.example:7401", "*example.com", "bücher.example"])
def test_a_name_that_no_browser_sends_is_refused(host):
    with pytest.raises(ConfigError, match="browser_hosts"):
        parse_config(FILE + f"browser_hosts: ['{host}']")
