"""Parsing durations, and the sources of the global settings."""

from pathlib import Path

import click
import pytest

from kvstore.cli.global_settings import DEFAULT_ENDPOINTS, DURATION, Settings
from tests.support.live_cluster import LiveCluster
from tests.support.shares import few
from tests.unit.cli.conftest import Run


@pytest.mark.parametrize(
    ("text", "seconds"), [("750ms", 0.75), ("5s", 5), ("1.5m", 90), ("2h", 7200), ("3", 3), (4, 4)]
)
def test_durations_are_read(text: object, seconds: float) -> None:
    assert DURATION.convert(text, None, None) == pytest.approx(seconds)


@pytest.mark.parametrize("text", ["", "s", "soon", "0", "-1s", "inf", "nan", "1w", "1e300"])
def test_what_is_no_duration_is_refused(text: str) -> None:
    with pytest.raises(click.BadParameter, match="duration"):
        DURATION.convert(text, None, None)


def test_without_settings_the_first_demo_node_is_asked() -> None:
    assert Settings().endpoint_list() == [DEFAULT_ENDPOINTS]
    assert Settings().timeout() == 5.0


def test_what_is_exported_goes_before_a_context(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    (tmp_path / "kvctl").mkdir()
    (tmp_path / "kvctl" / "contexts.toml").write_text('[lab]\nendpoints = ["lab:1"]\ntimeout = "2s"\n')
    exported = Settings(endpoints="old:1", timeout_s=9.0, context="lab")
    assert (exported.endpoint_list(), exported.timeout()) == (["old:1"], 9.0)
    settings = Settings(context="lab")
    assert (settings.endpoint_list(), settings.timeout()) == (["lab:1"], 2.0)


def test_endpoints_are_a_list_with_commas() -> None:
    assert Settings(endpoints="a:1, b:2,,").endpoint_list() == ["a:1", "b:2"]


@pytest.fixture
def contexts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    (tmp_path / "kvctl").mkdir()
    return tmp_path / "kvctl" / "contexts.toml"


@pytest.mark.slow
@pytest.mark.parametrize("words", [("--context", "lab", "del", "a"), ("del", "a", "--context", "lab")])
def test_the_option_context_wins_over_variables_with_its_token(
    run: Run, cluster: LiveCluster, contexts: Path, monkeypatch: pytest.MonkeyPatch, words: tuple[str, ...]
) -> None:
    monkeypatch.setenv("KVCTL_TOKEN", "exported")
    with LiveCluster(1) as lab:
        contexts.write_text(f'[lab]\nendpoints = ["{lab.endpoints[0]}"]\ntoken = "own"\n')
        assert run(*words).exit_code == 0
        assert not cluster.seen
        assert {seen.headers["authorization"] for seen in lab.seen} == {"Bearer own"}


def test_the_token_of_the_exported_cluster_is_not_sent_to_that_of_the_context(
    run: Run, contexts: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KVCTL_TOKEN", "exported")
    with LiveCluster(1) as lab:
        contexts.write_text(f'[lab]\nendpoints = ["{lab.endpoints[0]}"]\n')
        assert run("--context", "lab", "del", "a").exit_code == 0
        assert {seen.headers.get("authorization") for seen in lab.seen} == {None}


def test_options_win_over_the_context_and_variables_fill_it_in(
    contexts: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KVCTL_TOKEN", "exported")
    contexts.write_text('[lab]\nendpoints = ["lab:1"]\ntimeout = "2s"\ncert = "lab.pem"\n')
    sources = {"context": "--context", "endpoints": "--endpoints"}
    sources |= {name: f"KVCTL_{name.upper()}" for name in ("timeout", "ca", "cert", "key")}
    settings = Settings("given:1", 9.0, None, "lab", "x.ca", "x.crt", "x.key", sources=sources)
    assert (settings.endpoint_list(), settings.timeout(), settings.token()) == (["given:1"], 2.0, "exported")
    assert [settings._file(name) for name in ("ca", "cert", "key")] == ["x.ca", "lab.pem", None]


@pytest.mark.parametrize(
    "line",
    few(["timeout = -1", "timeout = true", "timeout = nan", "token = 7", "ca = []", "a = " + "[" * 5000], 2),
    ids=lambda line: line[:16],
)
def test_a_wrong_setting_of_a_context_is_named(run: Run, contexts: Path, line: str) -> None:
    contexts.write_text(f"[lab]\n{line}\n")
    refused = run("--context", "lab", "get", "a")
    assert refused.exit_code == 2
    assert str(contexts) in refused.stderr
