"""The definition of a case, and the order, samples and ratios of its measurements.

A case varies one dimension. It yields a curve for each build, with one point for each size.
"""

import contextlib
import dataclasses
import pathlib
import shutil
import statistics
from collections.abc import Callable

from goals import ALLUVIUM, BASELINE, ratio_row
from install import BenchmarkError
from progress import log, step


@dataclasses.dataclass(frozen=True)
class Case:
    title: str
    # The quantity on the horizontal axis, and its values in a full run.
    dimension: str
    sizes: tuple
    # The label of each figure that a point has. The first three are plotted.
    figures: dict
    # Takes a CaseRun and fills its points.
    measure: Callable
    # Takes the completed CaseRun and yields its ratios.
    ratios: Callable
    # The number of measurements at each end of the curve.
    rounds: int = 3
    # Whether `--percent` leaves `sizes` unchanged.
    has_fixed_sizes: bool = False
    # Whether the goals are ratios to the baseline, which then takes part in every round.
    is_relative_to_baseline: bool = False


@dataclasses.dataclass(frozen=True)
class Build:
    name: str
    binary: pathlib.Path
    # The time limit of one load, statement or start.
    timeout_s: float


@dataclasses.dataclass
class Point:
    """The measurements of one build at one size."""

    build: Build
    size: int
    # A directory that lasts until the last measurement of this size.
    directory: pathlib.Path
    samples: dict = dataclasses.field(default_factory=dict)
    # The first failure. The point is not measured again after it.
    error: str | None = None

    def add(self, **figures):
        for name, value in figures.items():
            self.samples.setdefault(name, []).append(value)

    def median(self, figure):
        return None if self.error else statistics.median(self.samples[figure])

    def to_json(self):
        medians = {name: statistics.median(values) for name, values in self.samples.items()}
        return {"size": self.size, "medians": medians, "samples": self.samples, "error": self.error}


class CaseRun:
    """One run of a case. `curves` maps the name of each build to its points, smallest first."""

    def __init__(self, label, case, builds, directory, arguments):
        self.label, self.case, self.builds = label, case, builds
        self.directory, self.arguments = directory, arguments
        self.sizes = [
            size if case.has_fixed_sizes else self.scaled(size, minimum=2 + number)
            for number, size in enumerate(case.sizes)
        ]
        self.curves = {
            build.name: [
                Point(build, size, directory / str(size) / build.name) for size in self.sizes
            ]
            for build in builds
        }

    def scaled(self, number, minimum):
        """Returns `--percent` of `number`, but at least `minimum`."""
        return max(minimum, round(number * self.arguments.percent / 100))

    def step(self, text):
        return step(f"{self.label}: {text}")

    @contextlib.contextmanager
    def working_on(self, point, text):
        """Announces a step, and stores a BenchmarkError in `point` instead of raising it."""
        subject = f"{point.build.name}, {self.case.dimension} = {point.size:,}"
        try:
            with self.step(f"{subject}, {text}"):
                yield
        except BenchmarkError as error:
            point.error = str(error)
            log(f"error: {error}")

    def plan(self):
        """Returns the points in the order of their measurements.

        The first round covers all points, and later ones only those in a goal. Every second round
        runs backwards, which cancels a steady drift in the machine's speed.
        """
        ends, order = (self.sizes[0], self.sizes[-1]), []
        points = [point for same_size in zip(*self.curves.values()) for point in same_size]
        repeated = [
            point
            for point in points
            if point.size in ends
            and (point.build.name == ALLUVIUM or self.case.is_relative_to_baseline)
        ]
        for number in range(self.arguments.rounds or self.case.rounds):
            order += repeated[:: -1 if number % 2 else 1] if number else points
        return order

    def measure_points(self, measure):
        """Calls `measure(point)` for each planned measurement. It adds figures to the point."""
        plan = self.plan()
        for number, point in enumerate(plan, 1):
            point.directory.mkdir(parents=True, exist_ok=True)
            if not point.error:
                with self.working_on(point, f"measurement {number} of {len(plan)}"):
                    measure(point)
            if all(later.size != point.size for later in plan[number:]):
                shutil.rmtree(point.directory.parent)

    def goal_rows(self, label, read, **goal):
        """Yields `read(curve)` for each build. Only alluvium is held to the goal."""
        for name, curve in self.curves.items():
            if name == BASELINE:
                yield ratio_row(f"{label} ({BASELINE})", read(curve))
            else:
                yield ratio_row(label, read(curve), **goal)

    def growth_rows(self, figure, **goal):
        """Yields the ratio of `figure` at the largest size to that at the smallest."""
        sizes = f"{self.sizes[-1]:,} {self.case.dimension} to {self.sizes[0]:,}"
        label = f"{self.case.figures[figure]}, {sizes}"
        return self.goal_rows(label, lambda curve: ratio(curve[-1], curve[0], figure), **goal)


def ratio(dividend, divisor, figure):
    """Returns the median ratio of two points in the same round, or None after a failure."""
    if dividend.error or divisor.error:
        return None
    pairs = zip(dividend.samples[figure], divisor.samples[figure], strict=True)
    return statistics.median(a / b for a, b in pairs)
