"""Draws the rates of two stores as pairs of bars, in SVG."""

from html import escape
from typing import NamedTuple

COLOURS = "#1f6feb", "#9aa4af"
WIDTH, LEFT, BAR_MAX, TOP, ROW_HEIGHT = 720, 190, 390, 64, 38


class Row(NamedTuple):
    label: str
    ours: float
    theirs: float
    ratio: float


def draw(title: str, names: tuple[str, str], sections: dict[str, list[Row]]) -> str:
    rows: list[Row | str] = [each for heading, own in sections.items() for each in (heading, *own)]
    height = TOP + ROW_HEIGHT * len(rows)
    scale = BAR_MAX / max(max(row.ours, row.theirs) for row in rows if isinstance(row, Row))
    parts = [_box(0, 0, WIDTH, height, "white"), _text(12, 22, title, "bold")]
    for x, name, colour in zip((LEFT, LEFT + 100), names, COLOURS, strict=True):
        parts += [_box(x, 37, 12, 12, colour), _text(x + 18, 48, name)]
    for number, row in enumerate(rows):
        top = TOP + number * ROW_HEIGHT
        if isinstance(row, str):
            parts.append(_text(12, top + 24, row, "bold"))
            continue
        parts += [_text(12, top + 19, row.label), _text(WIDTH - 70, top + 19, f"{row.ratio:.2f} x", "bold")]
        for y, rate, colour in zip((top, top + 15), (row.ours, row.theirs), COLOURS, strict=True):
            width = max(1, round(rate * scale))
            parts += [_box(LEFT, y, width, 13, colour), _text(LEFT + width + 5, y + 11, f"{rate:,.0f}")]
    frame = f'width="{WIDTH}" height="{height}" font-family="sans-serif" font-size="13"'
    return "\n".join([f'<svg xmlns="http://www.w3.org/2000/svg" {frame}>', *parts, "</svg>\n"])


def _box(x: int, y: int, width: int, height: int, colour: str) -> str:
    return f'<rect x="{x}" y="{y}" width="{width}" height="{height}" fill="{colour}"/>'


def _text(x: int, y: int, text: str, weight: str = "normal") -> str:
    return f'<text x="{x}" y="{y}" font-weight="{weight}">{escape(text)}</text>'
