"""The definition of a scale case, and the order, samples and ratios of its measurements.

A case varies one dimension. It yields a curve for each build, with one point for each size.
"""

import contextlib
import dataclasses
import functools
import pathlib
import shutil
import statistics
from collections.abc import Callable

from suite.contestants import ALLUVIUM, BASELINE
from suite.context import Build
from suite.fleet import FleetLines
from suite.node import Node, start_cluster
from suite.process import BenchmarkError, run
from suite.progress import log, step
from suite.report import ratio_row
from suite.timing import medians, paired_ratios, turn_order


@dataclasses.dataclass(frozen=True)
class ScaleCase:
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
    # Whether the ratios are relative to the baseline, which then takes part in every round.
    is_relative_to_baseline: bool = False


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
        return {
            "size": self.size,
            "medians": medians(self.samples),
            "samples": self.samples,
            "error": self.error,
        }


class CaseRun:
    """One run of a case. `curves` maps the name of each build to its points, smallest first."""

    def __init__(self, label, case, context):
        self.label = label
        self.case = case
        self.context = context
        self.directory = context.directory
        self.sizes = [
            size if case.has_fixed_sizes else self.scaled(size, minimum=2 + number)
            for number, size in enumerate(case.sizes)
        ]
        self.curves = {
            build.name: [
                Point(build, size, self.directory / str(size) / build.name) for size in self.sizes
            ]
            for build in context.builds
        }
        # The ratios of measurements that are on no curve.
        self.other_ratios = []

    def scaled(self, number, minimum):
        """Returns `--percent` of `number`, but at least `minimum`."""
        return max(minimum, round(number * self.context.arguments.percent / 100))

    def generate_lines(self, directory, devices, counts):
        return FleetLines(self.context.build.binary, directory, devices, counts)

    def create_node(self, build, shards, *flags, copy_of=None):
        return Node(self.context, *shard_flags(build, shards), *flags, build=build, copy_of=copy_of)

    def start_cluster(self, build, shards):
        return start_cluster(self.context, *shard_flags(build, shards), build=build)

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

        The first round covers all points, and later ones only those in a ratio.
        """
        ends = (self.sizes[0], self.sizes[-1])
        order = []
        points = [
            point for same_size in zip(*self.curves.values(), strict=True) for point in same_size
        ]
        repeated = [
            point
            for point in points
            if point.size in ends
            and (point.build.name == ALLUVIUM or self.case.is_relative_to_baseline)
        ]
        for number in range(self.context.arguments.rounds or self.case.rounds):
            order += turn_order(repeated, number) if number else points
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

    def ratio_rows(self, label, read):
        """Yields `read(curve)` for each build."""
        for name, curve in self.curves.items():
            if name == BASELINE:
                yield ratio_row(f"{label} ({BASELINE})", read(curve))
            else:
                yield ratio_row(label, read(curve))

    def growth_rows(self, figure):
        """Yields the ratio of `figure` at the largest size to that at the smallest."""
        sizes = f"{self.sizes[-1]:,} {self.case.dimension} to {self.sizes[0]:,}"
        label = f"{self.case.figures[figure]}, {sizes}"
        return self.ratio_rows(label, lambda curve: ratio(curve[-1], curve[0], figure))


@functools.cache
def shard_flags(build, shards):
    """Returns the flags for a fixed number of shards. Older binaries never split under load."""
    flag = "--split-rows-per-second"
    can_split = flag in run(build.binary, "serve", "--help")
    return [f"--shards={shards}", *([f"{flag}=0"] if can_split else [])]


def ratio(dividend, divisor, figure):
    """Returns the median ratio of two points in the same round, or None after a failure."""
    if dividend.error or divisor.error:
        return None
    return statistics.median(paired_ratios(dividend.samples[figure], divisor.samples[figure]))
