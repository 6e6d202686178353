"""Interleaved measurements and their statistics.

The speed of a shared machine can vary by a factor of two between runs, but varies little between
consecutive rounds. The sides of a comparison therefore take turns.
"""

import math
import statistics
import time

from suite.process import BenchmarkError


def timed(function, *arguments):
    """Returns the seconds that a call took, and its result."""
    started = time.perf_counter()
    result = function(*arguments)
    return time.perf_counter() - started, result


def turn_order(contestants, number):
    """Returns the order of a round. Every second one runs backwards, which cancels a drift."""
    return list(contestants)[:: -1 if number % 2 else 1]


def take_turns(contestants, measure, rounds, warm_up=0):
    """Returns the seconds that each contestant took in each round after the `warm_up` rounds.

    `measure(contestant, number)` returns the seconds and the result of one turn. Rounds are
    numbered from 0, including the warm-up. All results of a round must be equal. A turn may
    return a dictionary of figures instead of its seconds.
    """
    seconds = {contestant: [] for contestant in contestants}
    for number in range(warm_up + rounds):
        results = {}
        for contestant in turn_order(contestants, number):
            elapsed, results[contestant] = measure(contestant, number)
            if number >= warm_up:
                seconds[contestant].append(elapsed)

        first, *others = results.values()
        if not all(is_close(first, other) for other in others):
            raise BenchmarkError(f"different results: {str(results)[:2000]}")
    return seconds


def is_close(a, b):
    """Compares results with a tolerance, because float sums depend on the order of addition."""
    if isinstance(a, float) and isinstance(b, float):
        return math.isclose(a, b, rel_tol=1e-9, abs_tol=1e-9)
    if isinstance(a, list) and isinstance(b, list):
        return len(a) == len(b) and all(map(is_close, a, b, strict=True))
    if isinstance(a, dict) and isinstance(b, dict):
        return a.keys() == b.keys() and all(is_close(a[key], b[key]) for key in a)
    return a == b


def medians(samples):
    """Returns the median of each list in a dictionary."""
    return {name: statistics.median(values) for name, values in samples.items()}


def median_figures(turns):
    """Returns the median of each figure, given one dictionary of figures for each turn."""
    return medians({name: [turn[name] for turn in turns] for name in turns[0]})


def paired_ratios(dividends, divisors):
    """Returns the ratio of two contestants in each round."""
    return [a / b for a, b in zip(dividends, divisors, strict=True)]


def quantile(values, fraction):
    return sorted(values)[min(len(values) - 1, int(fraction * len(values)))]


def quartiles(values):
    return {f"p{percent}": quantile(values, percent / 100) for percent in (25, 50, 75)}
