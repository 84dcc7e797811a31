"""The manual's example of CORS, called by scripts in Chromium."""

import html
import json
import re
import subprocess

import pytest

from tests.support.console import CHROMIUM
from tests.support.gateway_process import gateway, service
from tests.support.pages import yaml_under

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not CHROMIUM, reason="needs chromium")]

PAGE = """<!doctype html><body><script>
const call = (path, options) => fetch("GATEWAY" + path, options).then(
  answer => [answer.status, answer.headers.has("X-Request-Id")], () => "blocked");
const json = {method: "POST", headers: {"Content-Type": "application/json"}, body: "{}"};
(async () => document.body.textContent = JSON.stringify({
  preflighted: await call("/a", {...json, credentials: "include"}),
  refused: await call("/orders/1", json),
  public: await call("/public/a"),
  public_with_cookies: await call("/public/b", {credentials: "include"}),
}))();
</script>"""


def results_at(url, profile):
    command = [
        *(CHROMIUM, "--headless", "--no-sandbox", "--disable-gpu", f"--user-data-dir={profile}"),
        # The browser can reach nothing but the test's servers.
        *("--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"),
        *("--disable-background-networking", "--disable-component-update", "--disable-dev-shm-usage"),
        *("--virtual-time-budget=20000", "--dump-dom", url),
    ]
    dom = subprocess.run(command, capture_output=True, text=True, timeout=120, check=True).stdout
    return json.loads(html.unescape(re.search("<body>(.*)</body>", dom, re.DOTALL)[1]))


def test_a_browser_lets_only_the_allowed_origin_read_answers_and_refusals(tmp_path):
    with service("api") as api, service("") as app, service("") as other:
        config = yaml_under("gateway/README.md", "CORS")
        config = config.replace("http://api:9000", api.url).replace("https://app.example", app.url)
        with gateway(tmp_path, config) as running:
            app.name = other.name = PAGE.replace("GATEWAY", f"http://127.0.0.1:{running.port}").encode()
            public = {"public": [200, True], "public_with_cookies": "blocked"}
            blocked = {"preflighted": "blocked", "refused": "blocked"}
            assert results_at(other.url, tmp_path / "other") == public | blocked
            assert "/a" not in api.asked
            allowed = {"preflighted": [200, True], "refused": [401, True]}
            assert results_at(app.url, tmp_path / "app") == public | allowed
