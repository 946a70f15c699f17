"""Draws the README's chart. Usage: chart.py FIGURES > FILE.svg, where FIGURES has the tables of `make figures`."""

import html
import itertools
import pathlib
import sys

COLUMN = "Items relative to memcached"
WIDTH, ROW_HEIGHT, TOP = 720, 30, 44
BARS_LEFT, BARS_WIDTH = 310, 360
STYLE = """text { font: 14px sans-serif; fill: #1f2328 } .strong { font-weight: bold }
rect { fill: #2f81f7 } line { stroke: #1f2328; stroke-dasharray: 4 3 } .page { fill: #fff }"""


def cells(line: str) -> list[str]:
    return [cell.strip(" *") for cell in line.strip().strip("|").split("|")]


def gains(figures: str) -> list[tuple[str, float]]:
    """Returns the name and the gain of each kind of values, highest gain first."""
    lines = list(itertools.dropwhile(lambda line: COLUMN not in line, figures.splitlines()))
    if not lines:
        sys.exit(f"chart.py: no table has the column `{COLUMN}`")
    column = cells(lines[0]).index(COLUMN)
    rows = map(cells, itertools.takewhile(lambda line: line.startswith("|"), lines[2:]))
    return sorted(((row[0], float(row[column])) for row in rows), key=lambda row: -row[1])


def draw(rows: list[tuple[str, float]]) -> str:
    scale = BARS_WIDTH / max(1, rows[0][1])
    bottom = TOP + ROW_HEIGHT * len(rows)
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{bottom + 28}">',
        f"<style>{STYLE}</style>",
        # An image cannot know the color of the page, only the system's theme.
        '<rect class="page" width="100%" height="100%" rx="6"/>',
        f'<text class="strong" x="{BARS_LEFT}" y="22">Generated items that fit into the same memory</text>',
    ]
    for number, (name, gain) in enumerate(rows):
        top, width = TOP + ROW_HEIGHT * number, round(gain * scale)
        parts += [
            f'<text x="{BARS_LEFT - 10}" y="{top + 15}" text-anchor="end">{html.escape(name)}</text>',
            f'<rect x="{BARS_LEFT}" y="{top}" width="{width}" height="20"/>',
            f'<text class="strong" x="{BARS_LEFT + width + 8}" y="{top + 15}">{gain:.1f}x</text>',
        ]
    baseline = BARS_LEFT + round(scale)
    parts += [
        f'<line x1="{baseline}" x2="{baseline}" y1="{TOP - 8}" y2="{bottom}"/>',
        f'<text x="{baseline}" y="{bottom + 18}" text-anchor="middle">memcached</text>',
        "</svg>",
    ]
    return "\n".join(parts)


if __name__ == "__main__":
    print(draw(gains(pathlib.Path(sys.argv[1]).read_text())))
