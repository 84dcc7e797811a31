"""Draws the ratios of our rates to another store's as bars with their spread, in SVG."""

from html import escape

from tests.bench.etcd_compare import Ratio

BAR_COLOUR, LINE_COLOUR = "#79b8ff", "#24292f"
WIDTH, LEFT, BAR_MAX, TOP, ROW_HEIGHT = 720, 190, 380, 70, 24


def draw(other: str, round_count: int, sections: dict[str, dict[str, Ratio]]) -> str:
    scale = BAR_MAX / max(1, *(each.highest for rows in sections.values() for each in rows.values()))
    parts = [
        _text(12, 22, f"kvstore's operations a second, times those of {other}", "bold"),
        _text(12, 42, f"Median, lowest and highest of {round_count} rounds. 64 callers unless noted."),
    ]
    top, one = TOP, LEFT + scale
    for heading, rows in sections.items():
        parts.append(_text(12, top, heading, "bold"))
        first = top = top + 8
        for label, ratio in rows.items():
            parts += _row(top, label, ratio, scale)
            top += ROW_HEIGHT
        parts += [_box(one, first, 1, top - first + 3), _text(one - 4, top + 16, f"1 = {other}")]
        top += 36
    frame = f'width="{WIDTH}" height="{top}" font-family="sans-serif" font-size="13"'
    background = _box(0, 0, WIDTH, top, "white")
    return "\n".join([f'<svg xmlns="http://www.w3.org/2000/svg" {frame}>', background, *parts, "</svg>\n"])


def _row(top: int, label: str, ratio: Ratio, scale: float) -> list[str]:
    left, right = LEFT + ratio.lowest * scale, LEFT + ratio.highest * scale
    return [
        _text(12, top + 17, label),
        _box(LEFT, top + 4, ratio.median * scale, 17, BAR_COLOUR),
        _box(left, top + 12, right - left, 1),
        *(_box(x, top + 8, 1, 9) for x in (left, right)),
        _text(LEFT + BAR_MAX + 20, top + 17, str(ratio)),
    ]


def _box(x: float, y: int, width: float, height: int, colour: str = LINE_COLOUR) -> str:
    return f'<rect x="{x:.0f}" y="{y}" width="{width:.0f}" height="{height}" fill="{colour}"/>'


def _text(x: float, y: int, text: str, weight: str = "normal") -> str:
    return f'<text x="{x:.0f}" y="{y}" font-weight="{weight}">{escape(text)}</text>'
