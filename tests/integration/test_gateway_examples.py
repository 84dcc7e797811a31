"""The gateway files that we ship protect what they claim to: without a token, a caller reaches only what is
named here as public."""

import pytest
import yaml

from kvstore.gateway.steps.authentication import NoTokens
from tests.support.gateway import backend, gateway
from tests.support.http_socket import status_of
from tests.support.pages import ROOT, yaml_under


def in_chart():
    return yaml.safe_load(yaml_under("operations/kubernetes.md", "Gateways"))["gateway"]["config"]


def in_page(page, heading):
    return lambda: yaml.safe_load(yaml_under(f"gateway/{page}", heading))


def in_file(path):
    return lambda: yaml.safe_load((ROOT / path).read_text())


@pytest.mark.parametrize(
    ("example", "protected", "public"),
    [
        (in_page("README.md", "Describe your routes in a file"), ["/hello.json"], ["/public/hours.json"]),
        (in_page("README.md", "CORS"), ["/orders/7"], ["/public/a", "/a"]),
        (in_page("README.md", "Scopes, issuers and claims"), ["/orders/7", "/legacy/a", "/a"], []),
        (in_page("reference.md", "The file"), ["/api/v1/users/7", "/home"], ["/events"]),
        (in_chart, ["/api/v1/users/7"], []),
        (in_file("docs/examples/shop/gateway.yaml"), ["/api/orders/7"], []),
        (in_file("deploy/gateway.compose.yaml"), ["/a"], []),
    ],
    ids=["first", "cors", "scopes", "reference", "chart", "shop", "compose"],
)
async def test_no_request_without_a_token_reaches_a_protected_path(example, protected, public):
    settings = example()
    async with backend() as service:
        for each in settings["backends"].values():
            each["urls"] = [service.url]
        async with gateway(
            yaml.safe_dump(settings), jwt=NoTokens() if "jwt" in settings else None
        ) as running:

            async def status(method, path):
                head = f"{method} {path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"
                return status_of(await running.exchange(head.encode()))

            for path in public:
                assert await status("GET", path) == 200
            for path in protected:
                assert await status("GET", path) == 401
                for method in ("HEAD", "POST", "OPTIONS"):
                    assert await status(method, path) in (401, 405)
                for prefix in (each.rpartition("/")[0] for each in public):
                    await status("GET", prefix + path)
                    await status("GET", f"{prefix}/..{path}")
    reached = {each.split()[1].decode() for each in service.requests}
    assert reached >= set(public)
    assert not [each for each in reached if each in protected or ".." in each]
