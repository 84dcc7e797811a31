"""Links that point at a backend's own address."""

import pytest

from kvstore.gateway.backends.links import OwnLinks

LINKS = OwnLinks(["http://users:80", "http://10.0.0.1:9000", "https://[::1]:443"])


@pytest.mark.parametrize(
    ("sent", "passed"),
    [
        ("Location: http://users/a?b#c", "Location: /a?b#c"),
        ("location:HTTP://Users:80", "location:/"),
        ("Location: http://users?a", "Location: /?a"),
        ("Location: //10.0.0.1:9000/a", "Location: /a"),
        ("Content-Location: https://[::1]/a", "Content-Location: /a"),
        ("Refresh: 5; URL=http://users/a", "Refresh: 5; URL=/a"),
        ("Link: <http://users/2>; rel=next, <http://users>", "Link: </2>; rel=next, </>"),
        ("Location: http://users//other.example/", "Location: /.//other.example/"),
        ("Location: http://users/\\other.example/", "Location: /./\\other.example/"),
    ],
)
def test_own_address_is_taken_out(sent, passed):
    assert LINKS.made_relative(f"A: b\r\n{sent}\r\n".encode(), "http") == f"A: b\r\n{passed}\r\n".encode()


@pytest.mark.parametrize(
    "line",
    [
        "Location: http://users.example/",
        "Location: http://users:8080/",
        "Location: http://users@other.example/",
        "Location: http://10.0.0.1:90001/",
        "Location: http://10.0.0.1/",
        "Location: https://users/",
        "Location: https://id.example/?next=http://users/",
        "X-Location: http://users/",
    ],
)
def test_other_addresses_stay(line):
    assert LINKS.made_relative(f"{line}\r\n".encode(), "http") == f"{line}\r\n".encode()
