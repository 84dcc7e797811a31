import re
from pathlib import Path

import pytest
import yaml
from msgspec.structs import replace

from kvstore.base.config import ConfigError, describe_settings, parse_config
from kvstore.base.config.settings import SECTIONS
from kvstore.base.config.writing import as_tree
from tests.support.pages import ROOT
from tests.unit.base.config.sample import TEXT

UNITS = {
    "bytes": "byte",
    "ms": "millisecond",
    "s": "second",
    "minutes": "minute",
}


def test_every_setting_is_described_with_its_unit() -> None:
    described = {path: text for path, _, text in describe_settings()}
    for section, struct in SECTIONS.items():
        for name in struct.__struct_fields__:
            text = described[f"{section}.{name}"]
            unit = next((unit for word, unit in UNITS.items() if word in name.split("_")), "")
            assert unit in text, f"{section}.{name}: {text}"


def test_a_file_with_every_default_written_out_means_the_same() -> None:
    lines: dict[str, list[str]] = {}
    for path, default, _ in describe_settings():
        section, _, name = path.partition(".")
        lines.setdefault(section, []).append(f"  {name}: {[] if default == () else default}")
    text = "\n".join(f"{section}:\n" + "\n".join(rows) for section, rows in lines.items())
    # The exceptions: written out, a script limit also bounds the commands, and a lease has a fixed length.
    assert parse_config(f"{TEXT}{text}\n") == replace(
        parse_config(TEXT),
        has_script_ms_max=True,
        has_lease_ms=True,
        set_redis_limits=("reply_bytes_max", "write_bytes_max"),
    )


def test_the_error_for_an_unknown_node_lists_the_known_nodes() -> None:
    config = parse_config(TEXT)
    assert config.node("n2").zone == "b"
    with pytest.raises(ConfigError, match="'n9', found n1, n2, n3"):
        config.node("n9")


def test_nodes_on_one_host_are_warned_about() -> None:
    laptop = TEXT.replace("host: h1, ", "").replace("host: h2, ", "")
    assert "1 host(s) for replication 3" in parse_config(laptop).warnings()[0]
    assert parse_config(TEXT).warnings() == []


def test_a_variable_that_programs_use_for_redis_is_only_warned_about() -> None:
    variables = {"KVSTORE_REDIS_URL": "redis://db", "KVSTORE_REDIS_SCRIPT_MS_MAX": "50"}
    config = parse_config(TEXT, environment=variables)
    assert config.redis.script_ms_max == 50
    (warning,) = config.warnings()
    assert "KVSTORE_REDIS_URL sets nothing" in warning


def test_a_script_limit_that_is_set_to_its_default_counts_as_set_and_reaches_joining_nodes() -> None:
    in_file = parse_config(TEXT + "redis: {script_ms_max: 1000}\n")
    in_variable = parse_config(TEXT, environment={"KVSTORE_REDIS_SCRIPT_MS_MAX": "1000"})
    for config in (in_file, in_variable):
        assert (config.has_script_ms_max, as_tree(config)["redis"]) == (True, {"script_ms_max": 1000})
    assert not parse_config(TEXT + "redis:\n  # script_ms_max: 1000\n").has_script_ms_max


def test_the_example_in_the_repository_is_valid_and_warns_of_nothing() -> None:
    text = (Path(__file__).parents[4] / "cluster.yaml").read_text(encoding="utf-8")
    assert parse_config(text).warnings() == []


def test_a_lease_length_that_is_set_to_its_default_is_passed_on_to_joining_nodes() -> None:
    in_file = parse_config(TEXT + "timeouts: {lease_ms: 700}")
    in_variable = parse_config(TEXT, environment={"KVSTORE_TIMEOUTS_LEASE_MS": "700"})
    for config in (in_file, in_variable):
        assert (config.has_lease_ms, as_tree(config)["timeouts"]) == (True, {"lease_ms": 700})
    assert not parse_config(TEXT).has_lease_ms


def test_leader_zones_come_from_the_file_or_a_variable() -> None:
    assert parse_config(f"{TEXT}placement: {{leader_zones: [a, b]}}\n").placement.leader_zones == ("a", "b")
    config = parse_config(TEXT, environment={"KVSTORE_PLACEMENT_LEADER_ZONES": "a,b"})
    assert config.placement.leader_zones == ("a", "b")


def test_outside_addresses_name_a_node_and_an_address() -> None:
    config = parse_config(TEXT, environment={"KVSTORE_REDIS_OUTSIDE_ADDRESSES": "n1=a:1 n2=b:2"})
    assert config.redis.outside_addresses == ("n1=a:1", "n2=b:2")
    with pytest.raises(ConfigError, match="n1=host:6379"):
        parse_config(f"{TEXT}redis: {{outside_addresses: ['a:1']}}\n")


def test_sentinel_announces_the_ports_that_compose_publishes() -> None:
    overlay = re.sub(r"\$\{\w+:-(\d+)}", r"\1", (ROOT / "deploy/redis.compose.yml").read_text())
    services = yaml.safe_load(overlay)["services"]
    published = tuple(f"{name}={each['ports'][0].rpartition(':')[0]}" for name, each in services.items())
    text = (ROOT / "deploy/cluster.redis.compose.yaml").read_text()
    for each in services.values():
        assert parse_config(text, environment=each["environment"]).redis.outside_addresses == published
