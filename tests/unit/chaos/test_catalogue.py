"""Which faults each target supports, and that scenarios refer only to existing names."""

import shlex
from pathlib import Path

import pytest

from chaos import catalogue
from chaos.__main__ import USAGE, _parser, main
from chaos.faults.cores import crashes_in
from chaos.run import INCONCLUSIVE

SCENARIOS = Path(catalogue.__file__).parent / "scenarios"


@pytest.fixture(autouse=True)
def everything_is_installed(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("can_make_networks", "can_inject", "can_mount", "can_compose", "can_fake_clocks"):
        monkeypatch.setattr(catalogue, name, lambda *_: None)


def test_an_unknown_fault_is_refused_with_those_that_are_known() -> None:
    message = catalogue.misuse(["kill", "meteor"], "local")
    assert message is not None
    assert "meteor" in message
    assert "kill-leader" in message


@pytest.mark.parametrize(
    ("fault", "target"),
    [("partition", "local"), ("unplug", "hosts"), ("power", "compose"), ("clock", "compose")],
)
def test_a_fault_that_a_target_cannot_have_is_refused(fault: str, target: str) -> None:
    assert catalogue.misuse([fault], target) is not None


def test_two_faults_that_set_the_number_of_shards_are_refused() -> None:
    assert catalogue.misuse(["grow", "kill", "split"], "local") == "grow cannot be combined with split"


def test_a_missing_tool_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(catalogue, "can_inject", lambda: "needs strace")
    assert catalogue.missing_for(["slow-disk"], "local") == "slow-disk needs strace"


def test_every_fault_is_described() -> None:
    message = catalogue.describe()
    for name in ("kill", "power", "partition", "unplug"):
        assert f"  {name} " in message


@pytest.mark.parametrize("path", sorted(SCENARIOS.iterdir()), ids=lambda path: path.name)
def test_a_scenario_is_one_command_that_can_run(path: Path) -> None:
    first, comment, command = path.read_text().splitlines()
    assert first == "#!/bin/sh"
    assert comment.startswith("# ")
    words = shlex.split(command)
    assert words[:4] == ["exec", "python", "-m", "chaos"]
    options = _parser().parse_args([word for word in words[4:] if word != "$@"])
    (target,) = options.target
    assert catalogue.misuse(options.nemesis.split(","), target) is None


def test_a_target_that_is_not_here_is_reported_as_not_done(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(catalogue, "can_compose", lambda: "needs docker")
    assert main(["run", "--target", "compose", "--nemesis", "kill"]) == INCONCLUSIVE
    assert "not done: the target compose needs docker" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("flags", "complaint"),
    [
        ("etcd --workload bank", "cannot run bank"),
        ("etcd --workload cas --target compose", "has no etcd ports"),
        ("redis --workload cas", "cannot run cas"),
        ("sentinel --workload bank", "--port sentinel cannot run bank"),
        ("http --workload queue", "needs --port redis"),
    ],
)
def test_a_run_that_its_port_cannot_have_is_refused(flags, complaint, capsys) -> None:
    assert main(["run", "--port", *flags.split()]) == USAGE
    assert complaint in capsys.readouterr().err


@pytest.mark.parametrize(
    ("flags", "complaint"),
    [
        ("--nemesis kill-zone", "--zones is needed for kill-zone"),
        ("--replication 5", "need --nodes 5 or more, found 3"),
        ("--zones a,b --target compose", "compose cannot have --zones"),
    ],
)
def test_a_shape_that_the_run_cannot_have_is_refused(flags, complaint, capsys) -> None:
    assert main(["run", *flags.split()]) == USAGE
    assert complaint in capsys.readouterr().err


def test_all_faults_of_a_target_are_faults_that_it_can_have() -> None:
    for target in catalogue.TARGETS:
        assert catalogue.misuse(catalogue.all_faults_of(target), target) is None
    assert catalogue.misuse(catalogue.all_faults_of("hosts", cores=2), "hosts", cores=2) is None


@pytest.mark.parametrize(
    ("flags", "complaint"),
    [
        ("--nemesis kill,kill-extra", "--cores is needed for kill-extra"),
        ("--cores 2 --nemesis kill,fail-disk", "--cores cannot be combined with fail-disk"),
        ("--cores 2 --target compose", "compose cannot have --cores"),
    ],
)
def test_a_run_that_does_not_suit_its_cores_is_refused(flags, complaint, capsys) -> None:
    assert main(["run", *flags.split()]) == USAGE
    assert complaint in capsys.readouterr().err


@pytest.mark.parametrize(
    ("ending", "count"), [("exited with 1", 1), ("was ended by signal 11", 1), ("was ended by signal 9", 0)]
)
def test_a_restarted_node_has_crashed_unless_it_was_killed(ending, count) -> None:
    assert len(crashes_in(f"node n1+2 {ending}, and is restarted in 0.1 s")) == count
