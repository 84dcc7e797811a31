"""Redis leaves two orders open: that of a set with BY NOSORT, and that of elements that ALPHA finds equal.
So ALPHA comes without BY, and NUL counts as the empty string, from which `strcoll` cannot tell it.
`test_redis_by_example.py` has the other cases."""

from tests.integration.redis_comparison.draws import generates
from tests.integration.redis_comparison.lists import NUMBERS

_PATTERNS = ["string:*", "hash:*->a", "hash:*->1", "hash:*->", "*", "list:*"]


def _nul_as_empty(reply):
    kind, items = reply
    return (kind, [("$", b"") if item == ("$", b"\0") else item for item in items]) if kind == "*" else reply


@generates("sort", "sort_ro", normal=_nul_as_empty, weight=2, may_spoil=False)
def sort(draw, name):
    kind = draw.one("list", "set", "zset")
    key = NUMBERS if draw.chance(0.4) else draw.key(kind)
    gets = [["GET", draw.one("#", "nothing", *_PATTERNS)] for _ in range(2)]
    orders = [gets, [["BY", draw.choice(_PATTERNS)], *gets], [["ALPHA"]]]
    if key == NUMBERS:
        orders += [[["BY", "nosort"], ["alpha"], *gets]]
    groups = [*draw.choice(orders), ["DESC"], ["asc"], ["LIMIT", draw.randint(-1, 4), draw.randint(-1, 5)]]
    options = draw.options(*groups, probability=0.6)
    options += draw.maybe("STORE", draw.key("list"), probability=0.3 if name == "sort" else 0.03)
    return [key, *options, *draw.maybe(draw.one("x", "BY", "LIMIT"), probability=0.05)]
