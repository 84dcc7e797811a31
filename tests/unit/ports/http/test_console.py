"""The console's files, the way to them, and the rules for requests from browsers."""

import re
from pathlib import Path

import pytest

from kvstore.gateway.call import Principal
from kvstore.gateway.steps.identity_headers import proxy_state
from kvstore.ports.http import console
from tests.support.api_node import ApiNode
from tests.support.shares import few_rows
from tests.support.users import add_user, as_user, secured, set_mode

FILES = sorted(Path(console.__file__).with_name("ui").iterdir())
NAVIGATION = {"Upgrade-Insecure-Requests": "1", "Accept": "text/html"}


def test_every_file_is_public_and_has_the_strict_policy() -> None:
    node = secured()
    for file in FILES:
        reply = node.ask("GET", f"/ui/{file.name}")
        assert (reply.status, reply.body) == (200, file.read_bytes())
        policy = reply.headers["Content-Security-Policy"]
        assert {"default-src 'none'", "frame-ancestors 'none'", "trusted-types 'none'"} < {
            *policy.split("; ")
        }
        assert "unsafe" not in policy
    assert node.ask("GET", "/ui/").body == node.ask("GET", "/ui/index.html").body


def test_a_file_that_the_browser_has_is_not_sent_again() -> None:
    node = ApiNode()
    tag = node.ask("GET", "/ui/main.js").headers["ETag"]
    assert node.ask("GET", "/ui/main.js", b"", {"If-None-Match": f"W/{tag}"}).status == 304
    assert node.ask("GET", "/ui/api.js", b"", {"If-None-Match": tag}).status == 200


@pytest.mark.parametrize("name", ["none.js", "../console.py", "..%2Fconsole.py", "..", "%00"])
def test_nothing_else_is_served(name: str) -> None:
    assert ApiNode().ask("GET", f"/ui/{name}").status == 404


def test_the_files_parse_no_markup_and_name_no_other_host() -> None:
    for file in FILES:
        text = file.read_text().replace("http://www.w3.org/2000/svg", "")
        assert not re.search(r"innerHTML|outerHTML|insertAdjacentHTML|\beval\(|https?://", text), file.name


def test_the_root_leads_a_browser_to_the_console_and_answers_programs_itself() -> None:
    for node in (ApiNode(), secured()):
        for path in ("/", "/ui"):
            reply = node.ask("GET", path, b"", NAVIGATION)
            assert (reply.status, reply.headers["Location"]) == (302, "ui/")
    for accept in ("*/*", "text/html, image/gif, */*; q=.2"):
        assert b"/v1/openapi.json" in ApiNode().ask("GET", "/", b"", {"Accept": accept}).body
        assert secured().ask("GET", "/", b"", {"Accept": accept}).status == 401


def test_a_script_is_not_asked_for_a_password() -> None:
    node = secured()
    assert b"Basic" in node.ask("GET", "/v1/info").response.head
    assert b"Basic" not in node.ask("GET", "/v1/info", b"", {"X-Requested-With": "console"}).response.head


@pytest.mark.parametrize(
    ("origin", "host", "site", "status"),
    few_rows(
        [
            ("https://kv.example", "10.0.0.1:7401", "same-origin", 200),  # a proxy has replaced Host
            ("https://kv.example", "kv.example", "same-origin", 200),
            ("https://other.kv.example", "kv.example", "same-site", 403),
            ("http://kv.example", "kv.example", "cross-site", 403),  # the same name without TLS
            ("http://10.0.0.1:8000", "10.0.0.1:7401", None, 403),
            ("null", "10.0.0.1:7401", None, 403),
        ],
        6,
    ),
)
def test_only_a_page_of_the_same_origin_may_post(
    origin: str, host: str, site: str | None, status: int
) -> None:
    headers = {"Origin": origin, "Host": host} | ({"Sec-Fetch-Site": site} if site else {})
    assert ApiNode().ask("POST", "/v1/kv/a?op=incr", b"", headers).status == status


def page_at(host: str) -> dict[str, str]:
    return {"Origin": f"http://{host}", "Host": host}


@pytest.mark.parametrize(
    "host",
    [
        *("10.9.9.9:1", "[::ffff:1.2.3.4]:1", "kv", "localhost.:1"),
        *("kv.ns.svc:1", "kv.lan", "a.home.arpa.", "N2.example:80", "n2.example."),
    ],
)
def test_a_page_at_a_name_that_no_other_site_can_have_may_write(host: str) -> None:
    node = ApiNode()
    node.api.service.backend.view.addresses["n2"] = "n2.example:7401"
    assert node.ask("PUT", "/v1/kv/a", b"", page_at(host)).status == 201


@pytest.mark.parametrize("host", ["other.example:7401", "10.0.0.1.example", "local.example.", "example."])
def test_a_page_at_any_other_name_needs_a_user_to_write(host: str) -> None:
    node, guarded = ApiNode(), secured()
    for method, target in (("PUT", "/v1/kv/a"), ("DELETE", "/v1/kv/a"), ("POST", "/v1/kv/a?op=incr")):
        node.problem(node.ask(method, target, b"", page_at(host)), 403, "denied")
    assert node.ask("PUT", "/v1/kv/a", b"", {"Host": host}).status == 201, "programs send no Origin"
    assert guarded.ask("PUT", "/v1/kv/a", b"", page_at(host), **as_user("root")).status == 201
    set_mode(guarded, "off")
    set_mode(guarded, "observe")
    assert guarded.ask("PUT", "/v1/kv/a", b"", page_at(host)).status == 403


@pytest.mark.parametrize("settings", [{"insecure": False}, {"browser_hosts": ("kv.example",)}])
@pytest.mark.parametrize("mode", ["off", "observe"])
def test_nor_may_a_request_without_origin_read_there(settings: dict[str, object], mode: str) -> None:
    node, foreign = ApiNode(**settings), {"Host": "other.example:7401"}
    add_user(node, "root", "admin")
    set_mode(node, mode)
    node.put("a")
    for _ in range(2):
        assert node.ask("GET", "/v1/kv/a", b"", {"Host": "localhost:7401"}).status == 200
        for target in ("/v1/kv/a", "/v1/kv", "/metrics", "/readyz?verbose=1"):
            node.problem(node.ask("GET", target, b"", foreign), 403, "denied")
    assert node.ask("POST", "/v1/batch", b'{"ops": [{"op": "get", "key": "a"}]}', foreign).status == 403
    assert (
        node.ask("GET", "/v1/kv/a", b"", {"Host": "localhost:7401", "X-Forwarded-Host": "a.example"}).status
        == 403
    )
    assert [node.ask("GET", probe, b"", foreign).status for probe in ("/livez", "/readyz")] == [200, 200]
    assert node.ask("GET", "/v1/kv/a", b"", foreign, **as_user("root")).status == (
        403 if mode == "off" else 200
    )


@pytest.mark.parametrize(
    ("host", "caller", "site", "status"),
    [
        ("other.example:8080", None, None, 403),
        ("kv.lan, other.example", None, None, 403),
        ("kv.lan:8080", None, None, 201),
        ("kv.example", None, None, 201),
        ("other.example", None, "same-origin", 201),
        ("other.example", Principal("ann", "jwt"), None, 201),
    ],
)
def test_the_name_that_a_proxy_has_replaced_counts_too(host, caller, site, status) -> None:
    node = ApiNode(browser_hosts=("kv.example",))
    headers = {"Origin": "http://page.example", "Host": "10.0.0.1:7401", "X-Forwarded-Host": host}
    headers |= {"X-Proxy-State": proxy_state(caller, "")} | ({"Sec-Fetch-Site": site} if site else {})
    assert node.ask("PUT", "/v1/kv/a", b"", headers).status == status
    assert node.ask("PUT", "/v1/kv/a", b"", headers | {"Host": "other.example"}).status == 403 or site
    assert (node.ask("POST", "/ofrep/v1/evaluate/flags", b"{}", headers).status == 403) == (status == 403)


def test_a_setting_that_the_refusal_names_lists_further_names() -> None:
    node = ApiNode()
    assert b"browser_hosts" in node.ask("PUT", "/v1/kv/a", b"", page_at("kv.example")).body
    node = ApiNode(browser_hosts=("KV.example", "*.corp.example"))
    for host, is_listed in (("kv.example.:1", True), ("a.corp.example", True), ("acorp.example", False)):
        assert (node.ask("PUT", "/v1/kv/a", b"", page_at(host)).status != 403) == is_listed


@pytest.mark.parametrize("target", ["/ofrep/v1/evaluate/flags", "/ofrep/v1/evaluate/flags/a"])
def test_any_page_may_evaluate_flags(target: str) -> None:
    node, body = ApiNode(), b'{"context": {"targetingKey": "ann"}}'
    expected = node.ask("POST", target, body).status
    for page in (page_at("kv.example"), {"Origin": "https://app.example", "Sec-Fetch-Site": "cross-site"}):
        assert node.ask("POST", target, body, page).status == expected != 403


@pytest.mark.parametrize("host", ["kv.example", "upstream"])
def test_a_script_may_read_by_a_batch_where_it_may_not_write(host: str) -> None:
    node, page = ApiNode(), {"Origin": "http://kv.example", "Host": host}
    script = page | {"X-Requested-With": "console"}
    get, put = '{"op": "get", "key": "a"}', '{"op": "put", "key": "a", "value": ""}'

    def ask(ops: str, headers: dict[str, str], target: str = "/v1/batch") -> int:
        return node.ask("POST", target, b'{"ops": [%b]}' % ops.encode(), headers).status

    assert ask(get, script) == ask(get, page) == 200
    assert ask(get, script | {"Idempotency-Key": '"1"'}) == 403
    assert ask(put, script) == ask(f"{get}, {put}", script) == ask(get, script, "/v1/txn") == 403
    assert ask('], "shards": [0', script) == 403
    assert ask('{"op": "get", "op": "put", "key": "a", "value": ""}', script) == 400
    assert node.ask("GET", "/v1/kv/a").status == 404


def test_a_refusal_behind_a_proxy_names_the_remedy() -> None:
    reply = ApiNode().ask("POST", "/v1/kv/a?op=incr", b"", {"Origin": "http://kv", "Host": "upstream"})
    assert b"pass the Host header on, or give it TLS" in reply.body
