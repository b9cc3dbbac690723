"""The engines' part as bars: how many times as long as on ext4, on a logarithmic axis."""

import html
import math

from benchlib.engine_rows import COPYING, FENCEFS

COLOURS = {FENCEFS: "#0072b2", COPYING: "#e69f00"}
LEAST, MOST = 0.4, 16
MARKS = (0.5, 1, 1.5, 2, 3, 5, 10)
LEFT, WIDTH, RIGHT, BAR, GAP, TOP = 230, 480, 40, 10, 6, 48


def x_of(ratio):
    share = math.log(min(max(ratio, LEAST), MOST) / LEAST) / math.log(MOST / LEAST)
    return LEFT + share * WIDTH


def bars(rows):
    """The lines of SVG, and where they end."""
    out, y = [], TOP
    for row, figures in rows.items():
        shown = [name for name in COLOURS if name in figures]
        out.append(f'<text x="{LEFT - 8}" y="{y + len(shown) * BAR / 2 + 3:.1f}" text-anchor="end">{html.escape(row)}</text>')
        for name in shown:
            ratio = figures[name][0] / figures["native"][0]
            start, end = sorted((x_of(1), x_of(ratio)))
            out.append(f'<rect x="{start:.1f}" y="{y}" width="{max(end - start, 1):.1f}" height="{BAR - 1}" fill="{COLOURS[name]}"/>'
                       f'<text x="{end + 4:.1f}" y="{y + 8}" font-size="9">{ratio:.2f}</text>')
            y += BAR
        y += GAP
    return out, y


def draw(rows, path):
    body, bottom = bars(rows)
    width, height = LEFT + WIDTH + RIGHT, bottom + 22
    out = [f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" font-family="sans-serif" font-size="11">',
           f'<rect width="{width}" height="{height}" fill="white"/>',
           '<text x="20" y="18" font-size="14">A full store: time as a multiple of plain ext4 (left is faster)</text>']
    x = 20
    for name, colour in COLOURS.items():
        if any(name in figures for figures in rows.values()):
            out.append(f'<rect x="{x}" y="26" width="9" height="9" fill="{colour}"/><text x="{x + 13}" y="35">{name}</text>')
            x += 30 + 6 * len(name)
    for mark in MARKS:
        colour = "#000000" if mark == 1 else "#dddddd"
        out.append(f'<line x1="{x_of(mark):.1f}" x2="{x_of(mark):.1f}" y1="{TOP - 4}" y2="{bottom}" stroke="{colour}"/>'
                   f'<text x="{x_of(mark):.1f}" y="{bottom + 14}" text-anchor="middle">{mark:g}</text>')
    with open(path, "w", encoding="ascii") as svg:
        svg.write("\n".join([*out, *body, "</svg>", ""]))
