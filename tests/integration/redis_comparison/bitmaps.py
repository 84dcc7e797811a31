from tests.integration.redis_comparison.draws import generates


def _offset(draw):
    return draw.randint(0, 130) if draw.chance(0.93) else draw.one(-1, 2**32, "01", "#1", "x")


@generates("getbit")
def getbit(draw, name):
    return [draw.key("string"), draw.one(_offset(draw), _offset(draw), 2**32 - 1)]


@generates("setbit", weight=2)
def setbit(draw, name):
    return [draw.key("string"), _offset(draw), draw.one(0, 1, 0, 1, 1, 2, -1)]


def _range(draw):
    most = draw.one(4, 12, 100)
    words = [draw.integer(-most, most), draw.integer(-most, most), draw.one("BIT", "bit", "BYTE", "x")]
    return words[: draw.one(0, 1, 2, 3, 3)]


@generates("bitcount", weight=2)
def bitcount(draw, name):
    return [draw.key("string"), *_range(draw)]


@generates("bitpos", weight=2)
def bitpos(draw, name):
    return [draw.key("string"), draw.one(0, 1, 0, 1, 2), *_range(draw)]


@generates("bitop")
def bitop(draw, name):
    operation = draw.one("AND", "or", "XOR", "NOT")
    return [operation, draw.key("string"), *draw.some(lambda: draw.key("string"), 3)]


def _field(draw, actions):
    action = draw.choice(actions)
    if action == "OVERFLOW":
        return [action, draw.one("WRAP", "sat", "SAT", "FAIL", "fail", "x")]
    width = draw.one(1, 4, 8, 16, 63, draw.randint(1, 64))
    kind = (
        f"{draw.one('i', 'u')}{width}" if draw.chance(0.97) else draw.one("i0", "I8", "U8", "u08", "i65", "")
    )
    offset = draw.one(_offset(draw), f"#{draw.randint(0, 3)}")
    # Redis' own arithmetic overflows if it sets a narrow field to a number near -2**63.
    number = draw.one(draw.randint(-9, 9), draw.randint(-(2 ** (width - 1)), 2**width) // 2, 2**62, -(2**62))
    if action == "INCRBY" and draw.chance(0.1):
        number = draw.one(2**63 - 1, 1 - 2**63, 2**63)
    return [action, kind, offset, *([] if action == "get" else [number])]


@generates("bitfield", weight=3)
def bitfield(draw, name):
    return [draw.key("string"), *draw.some(lambda: _field(draw, ["get", "SET", "INCRBY", "OVERFLOW"]), 5)]


@generates("bitfield_ro")
def bitfield_ro(draw, name):
    return [draw.key("string"), *draw.some(lambda: _field(draw, ["get"] * 8 + ["SET", "OVERFLOW"]), 3)]
