"""The checker of consumer groups, on histories in which each operation follows the one before it."""

import pytest

from chaos.checkers.consumer_groups import check
from chaos.history import Operation


def history_of(text):
    """`+1` adds, `>1` delivers, `~1` claims, `!1` acknowledges, and `12|2|1` reads the entries, the last
    delivered id and the pending ones. `?` marks a lost answer."""
    for time, word in enumerate(text.split()):
        id_ = word.strip("+>~!?")
        if "|" in word:
            entries, last, pending = word.split("|")
            kind, argument, result = "group", None, [{each: each for each in entries}, last, list(pending)]
        else:
            kind = {"+": "add", ">": "deliver", "~": "claim", "!": "ack"}[word[0]]
            argument, result = id_, {"add": id_, "ack": 1}.get(kind, [id_])
        if word.endswith("?"):
            yield Operation(0, kind, "s", argument, time)
        else:
            yield Operation(0, kind, "s", argument, time, time + 0.5, "ok", result)


@pytest.mark.parametrize("text", ["+1 +2 >1 ~1 12|1|1 !1 12|1|", "+1? |0| 1|0|", "+1 >? 1|1|1 ~1 !1? 1|1|"])
def test_a_group_may_do_this(text):
    assert check(list(history_of(text))) == []


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("+1 |0|", "1 was added, and is lost"),
        ("1|0|", "was added 0 times"),
        ("+1 >1 >1", "as new 2 times"),
        ("+1 >1 1|0|", "has not passed them"),
        ("+1 >1 1|1|", "neither new, nor pending"),
        ("+1 1|1|1", "no client was given 1"),
        ("+1 >1 !1 !1", "for 2 acknowledgements"),
        ("+1 >1 !1 ~1", "pending after its acknowledgement"),
        ("+1 >1 !1 1|1|1", "pending after its acknowledgement"),
    ],
)
def test_a_group_may_not_do_this(text, complaint):
    [found] = check(list(history_of(text)))
    assert complaint in found
