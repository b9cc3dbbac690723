"""Decides whether a program has lost against another one, from the figures of runs in which the two took turns."""

import statistics
from collections.abc import Callable

TIME = "time"
TIME_TOLERANCE = 1.25
# The daemon's background threads add a little to a count, and more on a slow machine.
COUNT_TOLERANCE = 1.15
# A loss counts only if each of this many trials shows it.
TRIALS = 3

# The new program's figures as multiples of the old program's, by their names.
Ratios = dict[str, float]
# Measures both programs, on new mounts each time.
Trial = Callable[[], Ratios]


def time_ratio(new: Callable[[], float], old: Callable[[], float], rounds: int) -> float:
    """The median ratio of neighbouring turns, so that a change in the machine's speed affects both sides."""
    # The first turns only warm the caches.
    new()
    old()
    ratios = []
    for number in range(rounds):
        if number % 2:
            new_time = new()
            old_time = old()
        else:
            old_time = old()
            new_time = new()
        ratios.append(new_time / old_time)
    return statistics.median(ratios)


def is_loss(figure: str, ratio: float) -> bool:
    return ratio > (TIME_TOLERANCE if figure == TIME else COUNT_TOLERANCE)


def repeated_losses(trial: Trial) -> Ratios:
    """The figures that are lost in every trial, each with its smallest ratio. A trial is repeated only after a loss."""
    lost = {figure: ratio for figure, ratio in trial().items() if is_loss(figure, ratio)}
    for _ in range(TRIALS - 1):
        if not lost:
            break
        again = trial()
        lost = {figure: min(ratio, again[figure]) for figure, ratio in lost.items() if is_loss(figure, again[figure])}
    return lost
