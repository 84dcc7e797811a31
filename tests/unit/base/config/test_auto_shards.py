"""`shards: auto` in cluster.yaml."""

import pytest

from kvstore.base.config import ConfigError, as_tree, config_hash, parse_config
from kvstore.base.config.auto_shards import shards_for
from tests.unit.base.config.sample import TEXT

AUTO = TEXT.replace("shards: 16", "shards: auto")


@pytest.mark.parametrize(
    ("node_count", "replication", "shards"),
    [(1, 1, 4), (3, 1, 4), (7, 3, 4), (5, 1, 8), (9, 9, 4), (8, 3, 8), (15, 3, 8), (2000, 3, 1024)],
)
def test_shards_follow_the_nodes(node_count: int, replication: int, shards: int) -> None:
    assert shards_for(node_count, replication) == shards


def test_the_file_or_a_variable_can_say_auto() -> None:
    for config in (parse_config(AUTO), parse_config(TEXT, environment={"KVSTORE_SHARDS": "auto"})):
        assert (config.shards, config.has_auto_shards, as_tree(config)["shards"]) == (4, True, "auto")


def test_a_file_without_shards_means_sixteen() -> None:
    config = parse_config(TEXT.replace("shards: 16", ""))
    assert (config.shards, config.has_auto_shards) == (16, False)


def test_seeds_with_auto_and_with_the_same_number_do_not_agree() -> None:
    assert config_hash(parse_config(AUTO)) != config_hash(parse_config(AUTO.replace("auto", "4")))


def test_another_word_is_refused() -> None:
    with pytest.raises(ConfigError, match="shards: expected a power of two or auto, found 'many'$"):
        parse_config(AUTO.replace("auto", "many"))
    with pytest.raises(ConfigError, match=r"or auto, found 'many' \(set by KVSTORE_SHARDS\)"):
        parse_config(TEXT, environment={"KVSTORE_SHARDS": "many"})
