"""Random choices that can be replayed, to shrink whatever a generator builds from them.

A generator lists its simplest alternative first. Shrinking resets one choice after the other to
that alternative, as in Hypothesis (MacIver and Donaldson, "Test-Case Reduction via Test-Case
Generation", 2020).
"""


class Choices:
    """Replays `numbers`, and adds random ones, or without `rng` zeros.

    An alternative that is a function is called if it is picked. Its own choices are numbered apart,
    so that replacing it does not shift the later ones.
    """

    def __init__(self, rng=None, numbers=()):
        self.rng = rng
        self.numbers = dict(numbers)
        self.path = [0]

    def pick(self, *alternatives):
        self.path[-1] += 1
        random_number = self.rng.randrange(len(alternatives)) if self.rng else 0
        number = self.numbers.setdefault(tuple(self.path), random_number)
        picked = alternatives[number % len(alternatives)]
        if callable(picked):
            self.path.append(0)
            picked = picked()
            self.path.pop()
        return picked

    def rarely(self, value, one_in, otherwise=""):
        return self.pick(*[otherwise] * (one_in - 1), value)

    def some(self, *values):
        """Returns each of `values` with a chance of a half, or else the first."""
        kept = [self.pick(None, value) for value in values]
        return list(filter(None, kept)) or [self.pick(values[0])]


def shrink(generate, choices, is_failure):
    """Returns the shortest text of `generate` that is found for which `is_failure` still holds."""
    numbers = choices.numbers
    shortest = generate(Choices(numbers=numbers))
    tried = set()
    previous = None
    while shortest != previous:
        previous = shortest
        for path in [path for path, number in numbers.items() if number]:
            simpler = numbers | {path: 0}
            text = generate(Choices(numbers=simpler))
            if len(text) < len(shortest) and text not in tried:
                tried.add(text)
                if is_failure(text):
                    numbers = simpler
                    shortest = text
    return shortest
