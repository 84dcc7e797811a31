import socket

import pytest

from kvstore.base.config import ConfigError, config_hash, parse_config
from kvstore.base.config.cores import config_of_core, own_addresses
from kvstore.server import machine, main


def config(row="", client="10.0.0.1:7401"):
    nodes = f"[{{id: n1, client: '{client}', peer: '10.0.1.1:7501', {row}}}]"
    return parse_config(f"{{cluster: c, replication: 1, nodes: {nodes}}}")


def test_each_core_has_ports_of_its_own():
    assert own_addresses(config().node("n1"), 1) == ("10.0.0.1:17401", "10.0.1.1:7501")
    assert own_addresses(config().node("n1"), 4) == ("10.0.0.1:17404", "10.0.1.1:17504")
    assert own_addresses(config(client="[::1]:7402").node("n1"), 2) == ("[::1]:17602", "10.0.1.1:17702")
    assert own_addresses(config("core_ports: 9000").node("n1"), 2) == ("10.0.0.1:9002", "10.0.1.1:9102")


def test_seeds_need_not_agree_on_cores():
    assert config_hash(config_of_core(config("cores: 4"), "n1", 1)) == config_hash(config())


@pytest.mark.parametrize(
    ("row", "option", "count"),
    [("", None, 1), ("cores: 3", None, 3), ("cores: 3", 1, 1), ("cores: auto", None, 16), ("", "auto", 16)],
)
def test_the_option_overrides_the_row(monkeypatch, row, option, count):
    monkeypatch.setattr(machine, "usable_cores", lambda: 96)
    assert machine.core_count(config(row), "n1", option) == count


@pytest.mark.parametrize("text", ["0", "65", "-1", "2.5", "all", "true", "''"])
def test_a_wrong_number_is_refused_with_what_is_expected(text, capsys):
    with pytest.raises(ConfigError, match=r"nodes.*cores: expected"):
        config(f"cores: {text}")
    with pytest.raises(SystemExit):
        main.run(["--config", "x", "--node", "n1", f"--cores={text}"])
    assert "expected a number from 1 to 64, or auto" in capsys.readouterr().err


def test_core_ports_must_not_cover_other_addresses():
    with pytest.raises(ConfigError, match=r"needs 10\.0\.0\.1:7401"):
        machine.core_count(config("core_ports: 7399"), "n1", 2)


def test_check_finds_cores_of_two_machines_on_the_same_ports(tmp_path, capsys):
    rows = [f"{{id: n{n}, client: 'h:{n}', peer: 'h:1{n}', cores: 2, core_ports: 9000}}" for n in (1, 2, 3)]
    (tmp_path / "c.yaml").write_text(f"{{cluster: c, nodes: [{', '.join(rows)}]}}")
    assert main.run(["--config", str(tmp_path / "c.yaml"), "--check"]) == 2
    assert "a core of n2 needs h:9001, an address of n1" in capsys.readouterr().err


def test_a_port_is_not_shared_with_another_server(tmp_path, caplog):
    with socket.create_server(("127.0.0.1", 0), reuse_port=True) as other:
        address = f"127.0.0.1:{other.getsockname()[1]}"
        assert machine.run(config(client=address), "n1", str(tmp_path), 2) == 1
    assert f"cannot listen on client address {address}" in caplog.text
