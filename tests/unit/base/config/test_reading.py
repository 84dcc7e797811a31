import pytest
import yaml
from hypothesis import given, settings
from hypothesis import strategies as st

from kvstore.base.config import Config, ConfigError, parse_config
from kvstore.base.config.settings import Tls
from tests.support.shares import few_rows
from tests.unit.base.config.sample import TEXT


def parse(text: str = TEXT, **environment: str) -> Config:
    return parse_config(text, environment=environment)


def problem_of(text: str, **environment: str) -> str:
    with pytest.raises(ConfigError) as caught:
        parse(text, **environment)
    return str(caught.value)


def test_a_minimal_file_gets_every_default() -> None:
    config = parse()
    assert config.node_ids() == ("n1", "n2", "n3")
    assert (config.timeouts.election_ms_min, config.limits.key_bytes_max) == (1000, 4096)
    assert config.storage.engine == "rocksdb"


def test_names_are_text_however_they_look_and_switches_stay_booleans() -> None:
    text = TEXT.replace("id: n1", "id: 01067").replace("zone: a", "zone: NO").replace("h1", "2027-01-31")
    config = parse(f"{text}tls: {{allow_plain: NO}}\nlimits: {{key_bytes_max: 01000}}")
    assert (config.nodes[0].id, config.nodes[0].zone, config.nodes[0].host) == ("01067", "NO", "2027-01-31")
    assert config.tls.allow_plain is False
    assert config.limits.key_bytes_max == 1000


def test_host_defaults_to_the_host_of_the_peer_address() -> None:
    assert [node.host for node in parse().nodes] == ["h1", "h2", "127.0.0.1"]


def test_a_section_with_all_its_lines_commented_out_is_empty() -> None:
    assert parse(f"{TEXT}limits:\n  # key_bytes_max: 4096\n") == parse()


@pytest.mark.parametrize(
    ("broken", "message"),
    [
        ("", "cluster.yaml: expected a mapping with cluster and nodes, found nothing"),
        ("[1, 2]", "cluster.yaml: expected a mapping with cluster and nodes, found a list"),
        ("a: [", "cluster.yaml: expected YAML: line 1, column 5: "),
        ("a: &a [*a]", "cluster.yaml: expected YAML: line 1, column 4: "),
        ("a: !!bool maybe", "cluster.yaml: expected YAML: line 1, column 4: 'maybe' is not a valid bool"),
        ("? [a]\n: b", "cluster.yaml: expected YAML: "),
        ("a: !!python/object:os.system x", "cluster.yaml: expected YAML: "),
        ("cluster: demo", "cluster.yaml: expected 'nodes', which is missing"),
        ("cluster: demo\nnodes: 5", "cluster.yaml: nodes: expected a list, found 5"),
        ("cluster: demo\nnodes: [5]", "cluster.yaml: nodes[0]: expected a mapping, found 5"),
        ("cluster: demo\nnodes: []", "cluster.yaml: nodes: expected at least one node"),
        (f"{TEXT}shards: 4", "cluster.yaml: expected YAML: line 10: 'shards' is given twice"),
        (f"{TEXT}true: 2", "cluster.yaml: expected names as keys, found True in line 10"),
        (f"{TEXT}file: x", "cluster.yaml: file: no such setting"),
        (f"{TEXT}variables: {{}}", "cluster.yaml: variables: no such setting"),
        (f"{TEXT}shard: 4", "cluster.yaml: no such setting 'shard': did you mean 'shards'?"),
        (f"{TEXT}etcd: {{txn_ops: 1}}", "cluster.yaml: etcd: no such setting 'txn_ops': did you mean"),
        (f"{TEXT}limits: 3", "cluster.yaml: limits: expected a mapping, found 3"),
        (
            f"{TEXT}limits: {{key_bytes_max: x}}",
            "cluster.yaml: limits.key_bytes_max: expected an integer, found 'x'",
        ),
        (
            f"{TEXT}limits: {{key_bytes_max: 0}}",
            "cluster.yaml: limits.key_bytes_max: expected an integer >= 1, found 0",
        ),
        (
            f"{TEXT}limits: {{key_bytes: 1}}",
            "cluster.yaml: limits: no such setting 'key_bytes': did you mean 'key_bytes_max'?",
        ),
        (
            f"{TEXT}timeouts: {{request_s: .nan}}",
            "cluster.yaml: timeouts.request_s: expected a finite number, found nan",
        ),
        (
            f"{TEXT}storage: {{engine: leveldb}}",
            "cluster.yaml: storage.engine: expected one of 'rocksdb', 'memory', found 'leveldb'",
        ),
    ],
)
def test_a_mistake_is_named_with_file_path_and_what_was_expected(broken: str, message: str) -> None:
    assert problem_of(broken).startswith(message)


@pytest.mark.parametrize(
    ("old", "new", "message"),
    few_rows(
        [
            ("cluster: demo", "cluster: ''", "cluster: expected a name of at most 64 "),
            ("id: n2", "id: false", "nodes[1].id: expected a string, found False: put it in quotes"),
            ("id: n2", "id: n/2", "nodes[1].id: expected a name of at most 64 "),
            ("id: n2, ", "", "nodes[1]: expected 'id', which is missing"),
            ("zone: b", "zones: b", "nodes[1]: no such setting 'zones': did you mean 'zone'?"),
            ("weight: 1", "weight: 0", "nodes[0].weight: expected a number > 0.0, found 0"),
            ("weight: 1", "weight: heavy", "nodes[0].weight: expected a number, found 'heavy'"),
            ("replication: 3", "replication: three", "replication: expected an integer, found 'three'"),
            ('"127.0.0.1:7402"', "localhost", 'nodes[1].client: expected "host:port"'),
            ("7402", "74020", "nodes[1].client: expected a port from 1 to 65535, found 74020"),
        ],
        4,
    ),
)
def test_a_wrong_value_is_named_with_its_path(old: str, new: str, message: str) -> None:
    assert problem_of(TEXT.replace(old, new)).startswith(f"cluster.yaml: {message}")


def test_auth_in_the_file_is_refused_with_the_way_to_turn_it_on() -> None:
    assert "kvctl auth enable" in problem_of(f"{TEXT}auth: {{ca: ca.pem}}")


def test_tls_names_files_for_each_port() -> None:
    files = 'certificate: "c/{node}.crt", key: "c/{node}.key"'
    tls = parse(f"{TEXT}tls: {{client: {{{files}}}, peer: {{{files}, ca: ca.crt}}, allow_plain: true}}").tls
    assert tls.client is not None
    assert tls.peer is not None
    assert (tls.client.certificate, tls.client.ca, tls.peer.ca) == ("c/{node}.crt", None, "ca.crt")
    assert tls.allow_plain
    assert parse(f"{TEXT}tls:").tls == parse(TEXT).tls == Tls()


@pytest.mark.parametrize(
    ("written", "message"),
    few_rows(
        [
            ("{ca: ca.pem}", "tls: no such setting 'ca': known are client, peer, allow_plain"),
            ("{client: {key: k}}", "tls.client: expected 'certificate', which is missing"),
            ("{peer: {certificate: c, key: k}}", "tls.peer: expected 'ca', which is missing"),
            ("{peer: {cert: c}}", "tls.peer: no such setting 'cert': known are certificate, key, ca"),
            (
                "{client: {certificate: [], key: k}}",
                "tls.client.certificate: expected a string, found a list",
            ),
            ("{client: ca.pem}", "tls.client: expected a mapping, found 'ca.pem'"),
            ("[]", "tls: expected a mapping, found a list"),
        ],
        4,
    ),
)
def test_mistakes_in_tls_are_reported_with_their_place(written: str, message: str) -> None:
    assert problem_of(f"{TEXT}tls: {written}").startswith(f"cluster.yaml: {message}")


def test_environment_overrides_single_values() -> None:
    config = parse(
        KVSTORE_CLUSTER="9",
        KVSTORE_SHARDS="64",
        KVSTORE_TIMEOUTS_REQUEST_S="2",
        KVSTORE_STORAGE_ENGINE="memory",
    )
    assert (config.cluster, config.shards, config.timeouts.request_s) == ("9", 64, 2.0)
    assert config.storage.engine == "memory"


def test_environment_wins_over_the_file_and_leaves_its_neighbours() -> None:
    config = parse(
        f"{TEXT}limits: {{key_bytes_max: 100, scan_page_items: 7}}", KVSTORE_LIMITS_KEY_BYTES_MAX="200"
    )
    assert (config.limits.key_bytes_max, config.limits.scan_page_items) == (200, 7)


def test_variables_of_others_are_left_alone() -> None:
    assert parse(KVSTORE_RAFT_TRACE="x", KVSTORE_HOME="/srv", KVSTORE_IMAGE="kvstore:1") == parse()


@pytest.mark.parametrize(
    "service", ["KVSTORE", "KVSTORE_LIMITS", "KVSTORE_SESSIONS", "KVSTORE_TIMEOUTS_REQUEST"]
)
def test_what_kubernetes_sets_for_a_service_is_left_alone_whatever_its_name(service: str) -> None:
    of_the_service = {
        f"{service}_SERVICE_HOST": "10.0.0.1",
        f"{service}_SERVICE_PORT": "7401",
        f"{service}_SERVICE_PORT_CLIENT": "7401",
        f"{service}_PORT": "tcp://10.0.0.1:7401",
        f"{service}_PORT_7401_TCP": "tcp://10.0.0.1:7401",
        f"{service}_PORT_7401_TCP_PROTO": "tcp",
        f"{service}_PORT_7401_TCP_PORT": "7401",
        f"{service}_PORT_7401_TCP_ADDR": "10.0.0.1",
    }
    assert parse(**of_the_service) == parse()


def test_an_unknown_variable_about_etcd_is_only_warned_of() -> None:
    message = parse(KVSTORE_ETCD_ENDPOINTS="etcd:2379").warnings()
    assert any("KVSTORE_ETCD_ENDPOINTS sets nothing" in each for each in message)


def test_a_misspelt_variable_that_nobody_else_would_set_is_warned_of() -> None:
    message = parse(KVSTORE_SHARD="64", KVSTORE_TIMEOUT_REQUEST_S="2").warnings()
    assert "environment variable KVSTORE_SHARD sets nothing: did you mean KVSTORE_SHARDS?" in message
    assert any("did you mean KVSTORE_TIMEOUTS_REQUEST_S?" in each for each in message)


@pytest.mark.parametrize(
    ("variable", "value", "message"),
    [
        ("KVSTORE_REPLICATION", "many", "expected an integer, found 'many'"),
        ("KVSTORE_TIMEOUTS_REQUEST_S", "0", "expected a number > 0.0, found '0'"),
        ("KVSTORE_TIMEOUTS_REQUEST_S", "inf", "expected a"),
        ("KVSTORE_LIMITS_KEY_BYTES", "1", "no such setting 'key_bytes': did you mean 'key_bytes_max'?"),
        ("KVSTORE_SESSIONS_PORT", "7401", "no such setting 'port'"),
        ("KVSTORE_STORAGE_ENGINE", "x", "expected one of 'rocksdb', 'memory', found 'x'"),
        ("KVSTORE_NODES", "[]", "nodes can only be set in cluster.yaml"),
    ],
)
def test_a_wrong_variable_is_named(variable: str, value: str, message: str) -> None:
    assert problem_of(TEXT, **{variable: value}).startswith(f"environment variable {variable}: {message}")


def test_values_of_the_environment_are_checked_together_with_the_file() -> None:
    message = problem_of(TEXT, KVSTORE_SHARDS="6")
    assert message == "cluster.yaml: shards: expected a power of two, found 6 (set by KVSTORE_SHARDS)"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_a_file_is_read_however_an_editor_has_saved_it(encoding: str, end: str) -> None:
    text = TEXT.replace("zone: a", "zone: Zürich")
    assert parse_config(text.replace("\n", end).encode(encoding)) == parse(text)


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("# für uns\n".encode("cp1252"), "line 1 is not UTF-8: save the file as UTF-8"),
        (b"a: 1\n\x07: 2", "expected YAML: line 2 holds U+0007: remove it"),
        (
            b"limits:\n\tkey_bytes_max: 9",
            "expected YAML: line 2, column 1: found character '\\t' that cannot ",
        ),
        (
            b"a:\xc2\xa01\nb: 2",
            "expected YAML: line 2, column 2: mapping values are not allowed here; line 1 has a ",
        ),
    ],
    ids=["windows-1252", "control character", "tab", "no-break space"],
)
def test_a_file_that_cannot_be_read_is_reported_with_line_and_remedy(content: bytes, message: str) -> None:
    with pytest.raises(ConfigError) as caught:
        parse_config(content)
    assert str(caught.value).startswith(f"cluster.yaml: {message}")


VALUES = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(),
    st.floats(),
    st.text(max_size=8),
    st.lists(st.integers(), max_size=2),
    st.dictionaries(st.text(max_size=4), st.integers(), max_size=2),
)
PLACES = ("cluster", "shards", "nodes", "limits", "timeouts", "tls", "x")


@pytest.mark.slow
@settings(max_examples=300, deadline=None)
@given(
    st.sampled_from(PLACES),
    st.none() | st.sampled_from(["id", "peer", "lease_ms", "scan_page_items", "x"]),
    VALUES,
)
def test_any_value_anywhere_is_either_fine_or_a_config_error(
    outer: str, inner: str | None, value: object
) -> None:
    tree = yaml.safe_load(TEXT)
    if inner is None:
        tree[outer] = value
    elif outer == "nodes":
        tree[outer][1][inner] = value
    else:
        tree[outer] = {inner: value}
    try:
        config = parse_config(yaml.safe_dump(tree))
    except ConfigError as error:
        message = str(error)
    else:
        message = f"cluster.yaml: {config.cluster}"
    assert message.startswith("cluster.yaml: ")


@pytest.mark.slow
@settings(max_examples=200, deadline=None)
@given(st.text(alphabet="abc: \n-[]{}&*!?|>'\"#%@`,0.\t", max_size=40))
def test_any_text_is_either_fine_or_a_config_error(text: str) -> None:
    with pytest.raises(ConfigError):
        parse_config(text)


@pytest.mark.slow
def test_deep_nesting_is_an_error_like_any_other() -> None:
    assert "expected YAML" in problem_of("[" * 1_000)
