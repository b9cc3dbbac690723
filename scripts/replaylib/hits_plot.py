"""Draws hit ratios over the course of a trace."""

import itertools
from dataclasses import dataclass, field

POINTS = 24
LEFT, RIGHT, TOP, BOTTOM = 60, 540, 60, 270
COLOURS = ("#6e7781", "#0072b2", "#d55e00")


@dataclass
class Series:
    """One run of a trace. The lists have an entry for each prompt, and a put stores all new blocks of one prompt."""

    name: str
    blocks: list[int]
    hits: list[int] = field(default_factory=list)
    failed_puts: int = 0

    def percent(self, start: int, end: int) -> float:
        return 100 * sum(self.hits[start:end]) / sum(self.blocks[start:end])

    def points(self) -> list[tuple[float, float]]:
        """The middle and the hit ratio of each stretch of prompts."""
        edges = sorted({len(self.blocks) * n // POINTS for n in range(POINTS + 1)})
        return [((start + end) / 2, self.percent(start, end)) for start, end in itertools.pairwise(edges)]

    def summary(self) -> str:
        return f"{self.percent(0, len(self.blocks)):.1f} % hits, {self.failed_puts:,} failed puts"


def draw(played: list[Series]) -> str:
    prompts = len(played[0].blocks)
    most = 10 * (int(max(percent for series in played for _, percent in series.points())) // 10 + 1)

    def x(prompt: float) -> float:
        return round(LEFT + (RIGHT - LEFT) * prompt / prompts, 1)

    def y(percent: float) -> float:
        return round(BOTTOM - (BOTTOM - TOP) * percent / most, 1)

    out = ['<svg xmlns="http://www.w3.org/2000/svg" width="800" height="325" font-family="sans-serif" font-size="13" fill="#1f2328">',
           '<rect width="100%" height="100%" rx="6" fill="#fff"/>',
           '<text x="20" y="32" font-size="17" font-weight="bold">Prompt blocks that vLLM loads from each of three equal drives</text>',
           f'<text x="{x(prompts / 2)}" y="{BOTTOM + 40}" text-anchor="middle">Requests</text>']
    for percent in range(0, most + 1, 10):
        out.append(f'<path d="M{LEFT},{y(percent)}H{RIGHT}" stroke="#d0d7de"/>')
        out.append(f'<text x="{LEFT - 8}" y="{y(percent) + 4}" text-anchor="end">{percent} %</text>')
    for prompt in range(0, prompts + 1, 2 * 10 ** (len(str(prompts // 2)) - 1)):
        out.append(f'<text x="{x(prompt)}" y="{BOTTOM + 20}" text-anchor="middle">{prompt:,}</text>')
    for row, (series, colour) in enumerate(zip(played, COLOURS, strict=True)):
        line = " ".join(f"{x(prompt)},{y(percent)}" for prompt, percent in series.points())
        label = BOTTOM - 40 - 65 * row
        out.append(f'<polyline points="{line}" fill="none" stroke="{colour}" stroke-width="2.5"/>')
        out.append(f'<text x="{RIGHT + 20}" y="{label}" font-weight="bold" fill="{colour}">{series.name}</text>')
        out.append(f'<text x="{RIGHT + 20}" y="{label + 18}">{series.summary()}</text>')
    return "\n".join([*out, "</svg>\n"])
