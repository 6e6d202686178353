// Finds the outages of a series, at which a chart breaks its line.

/** An outage is more than this many times as long as the usual step between two values. */
const OUTAGE_FACTOR = 4;
/** Number of steps on each side that a step is compared with. */
const COMPARED_STEPS = 7;
/** A side with fewer steps has no usual step. */
const MIN_COMPARED_STEPS = 3;

/** The indexes of the first and the last value of an unbroken part of a line. */
export interface Segment {
  first: number;
  last: number;
}

/** Splits a series at its outages. A missing value is none, since series share their times. */
export function splitAtOutages(
  times: ArrayLike<number>,
  values: ArrayLike<number | null | undefined>,
): Segment[] {
  const indexes: number[] = [];
  for (let index = 0; index < values.length; index++) {
    if (values[index] != null) indexes.push(index);
  }
  const steps = indexes.slice(1).map((index, position) => times[index] - times[indexes[position]]);

  const segments: Segment[] = [];
  indexes.forEach((index, position) => {
    if (position === 0 || isOutage(steps, position - 1))
      segments.push({ first: index, last: index });
    else segments.at(-1)!.last = index;
  });
  return segments;
}

/**
 * Returns whether a step is much longer than most steps before it, and than most steps after it.
 * The sides are compared separately, so a device that changes its interval has no outage.
 */
function isOutage(steps: number[], position: number): boolean {
  const isMuchShorter = (step: number) => step * OUTAGE_FACTOR < steps[position];
  const sides = [
    steps.slice(Math.max(position - COMPARED_STEPS, 0), position),
    steps.slice(position + 1, position + 1 + COMPARED_STEPS),
  ].filter((side) => side.length >= MIN_COMPARED_STEPS);
  return (
    sides.length > 0 && sides.every((side) => side.filter(isMuchShorter).length > side.length / 2)
  );
}
