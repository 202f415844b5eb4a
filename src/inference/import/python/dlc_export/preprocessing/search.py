"""Finds the steps that reproduce a function, by counterexample-guided search.

Coordinate descent turns each guess into the best steps for the probes so far. Then the function is
called on sizes at which those steps differ from their neighbors, until no neighbor is left that
agrees with all probes and yet differs elsewhere.

The function is a model's preprocessing. A *step* is a resize followed by a crop or padding, which
is its *window*. A *probe* is a synthetic image with the function's tensor for it. A *neighbor* is a
candidate that differs in one group of settings, and a *topic*, such as "filter", names such a
group. A *guess* is an initial sequence of steps from guesses.py.
"""

import math
from dataclasses import replace
from fractions import Fraction
from functools import cache, partial
from itertools import chain, product
from typing import NamedTuple

import numpy as np

from . import filters
from .guesses import ASPECT_MAX, SIDE_MAX, guesses, measure_fill
from .probes import Probe
from .steps import plan

# Of the probes that the best steps fail, this many are added to the loss in one round.
COUNTEREXAMPLES = 3
# If no guess fits, this many of the nearest guesses get the slower search over coupled settings.
FINALISTS = 5
# Coordinate descent starts from this many of the best ways to round a window's center.
CENTER_FINALISTS = 3
# A change must lower the loss by more than this many 8-bit levels. Less is rounding noise.
GAIN_MIN = 0.02
# The sizes of the first probes, and of the checking probes, in multiples of the tensor's side.
FIRST_SIZES = [(2.3, 2.3), (1.71, 2.93), (3.07, 1.53), (0.61, 0.83), (1.37, 5.9), (0.43, 0.31)]
CHECK_SIZES = [(1, 1), (1, 1.5), (1.5, 1), (0.8, 1.7), (1.9, 0.9), (0.1, 0.1), (0.55, 0.55)]
# In pixels: large, thin, and the sizes of cameras.
ABSOLUTE_CHECK_SIZES = [(3024, 4032), (130, 130 * ASPECT_MAX), (107 * ASPECT_MAX, 107), (480, 640)]
CAMERA_SIZES = [(720, 1280), (1080, 1920), (1536, 2048), (3000, 4000), (3024, 4032), (4000, 6000)]
# At these aspect ratios, the exact size is often on the edge of a rounding.
ASPECTS = [(1, 1), (3, 4), (2, 3), (9, 16), (1, 2), (4, 5), (5, 8)]
# The range of lengths, in pixels, that `sizes_on_edges` tries for the side that sets the scale.
EDGE_REFERENCES = (32, 1100)
# The orders in which libraries multiply and divide to compute a resized side. They differ only in
# floating-point error. See `Scaling.keep_aspect_ratio` in steps.py.
FORMULAS = ["exact", "scale", "ratio", "aspect", "width-over-height"]
WHOLE_ROUNDINGS = ["down", "even", "half-up", "up"]
# Kinds of settings that are searched together, because their errors can cancel each other.
COUPLED_TOPICS = [
    ("position", "margin", "filter"),
    ("formula", "margin"),
    ("formula", "filter"),
    ("formula", "stride"),
    ("size", "filter"),
    ("size", "formula"),
    ("size", "filter", "margin"),
]


def candidate_sizes(side):
    """Returns the sizes from which the search chooses for its synthetic images."""
    random = np.random.default_rng(0)
    longest = max(min(4 * side, 2400), 800)
    sizes = []
    for index in range(400):
        height, width = ASPECTS[index % len(ASPECTS)]
        factor = int(random.integers(2, longest // width))
        arbitrary = random.integers(max(side // 3, 4), longest, 2).tolist()
        sizes += [tuple(arbitrary), (height * factor, width * factor)[:: 1 if index % 2 else -1]]
    # A thinner image can shrink to no pixel at all.
    sizes = [size for size in sizes if max(size) <= ASPECT_MAX * min(size)]
    return sizes + CAMERA_SIZES + [size[::-1] for size in CAMERA_SIZES]


def sizes_on_edges(scaling):
    """Yields the image sizes for which a resized side is a multiple of 0.5 before rounding.

    Only at these rounding boundaries can floating-point error make two formulas disagree. The
    resize scales one side from `reference` to `target` pixels, and the other `side` in proportion.
    `reference` is the shorter side if the image must cover a square (`cover`), and the longer side
    if the image must fit within a square (`within`). With `closest`, it can be either side.
    """
    cover, within = (size or scaling.closest or () for size in (scaling.cover, scaling.within))
    targets = {*cover, *within}
    for reference, target in product(range(*EDGE_REFERENCES), targets):
        # `side * target / reference` is a multiple of 0.5 if `side` is a multiple of `step`. The
        # sides go down to half of `reference` for `within`, and up to twice it for `cover`.
        step = reference // math.gcd(reference, 2 * target)
        first = step * math.ceil(reference / (1 + bool(within)) / step)
        for side in range(first, reference * (1 + bool(cover)), step):
            yield from [(side, reference), (reference, side)]


def nearby_sizes(size, radius=2):
    changes = [(step, step) for step in sorted(range(-radius, radius + 1), key=abs)]
    # A square stays square, because changing one side would only imitate another rounding.
    changes += [(-1, 0), (1, 0), (0, -1), (0, 1)] if size[0] != size[1] else []
    sizes = [(size[0] + down, size[1] + across) for down, across in changes]
    return [size for size in sizes if min(size) >= 1 and max(size) <= SIDE_MAX]


def nearby_fractions(fraction):
    if fraction == 1:
        return [fraction]
    simple = [float(Fraction(fraction).limit_denominator(limit)) for limit in (20, 100, 400)]
    near = [
        fraction,
        round(fraction, 2),
        *simple,
        *(round(fraction + step, 3) for step in (-1e-3, 1e-3)),
    ]
    return [value for value in dict.fromkeys(near) if 0.01 <= value <= 4]


def scaling_changes(scaling):
    """Yields each kind of setting of a resize, such as "filter", with the values to try.

    "stride" is how a side is rounded to a multiple of `multiple_of`, "formula" is how the new size
    is computed and rounded, and "limit" is whether small images are enlarged. "shrinking" and
    "enlarging" change the filter for only that direction.
    """
    yield "filter", [{"filter": name, "enlarging_filter": name} for name in filters.FILTERS]
    if scaling.multiple_of:
        yield "stride", [{"multiple_rounding": rounding} for rounding in WHOLE_ROUNDINGS]
    if not scaling.to and (scaling.rounding != "none" or scaling.multiple_of):
        roundings = WHOLE_ROUNDINGS + (["none"] if scaling.multiple_of else [])
        rules = [*product(FORMULAS, roundings, [None])]
        # These formulas can miss the target by a pixel, so also try `exact_side`, which gives the
        # side that sets the scale exactly its target length.
        rules += product(["scale", "ratio"], ["down", "up"], ["height", "width"])
        if scaling.cover and scaling.within:
            # "twice" computes the size for `cover`, and then shrinks that size to fit `within`.
            # "detr" is the arithmetic of DETR's image processor.
            rules += [("twice", "down", None), ("detr", "down", None)]
        yield "formula", [dict(zip(["formula", "rounding", "exact_side"], rule)) for rule in rules]
        yield "limit", [{"only_shrinks": not scaling.only_shrinks}]
    for name in ("to", "cover", "within", "closest"):
        if size := getattr(scaling, name):
            yield "size", [{name: other} for other in nearby_sizes(size, scaling.multiple_of or 2)]
    yield "shrinking", [{"filter": name} for name in filters.FILTERS]
    yield "enlarging", [{"enlarging_filter": name} for name in filters.FILTERS]


def window_changes(window):
    """Yields each kind of setting of a crop or padding, with the values to try.

    "margin" is how the top and left margins are rounded. `window.crop` and `window.pad` are those
    rounding modes, so a `crop` of "none" is a crop at a fractional offset, as in Pillow's
    `ImageOps.fit`. For such a crop, only the position is varied.
    """
    yield "position", [{"position": position} for position in product([0.5, 0.0, 1.0], repeat=2)]
    if window.crop == "none":
        return
    roundings = ["down", "even", "up"]
    yield "margin", [{"pad": rounding} for rounding in roundings]
    if window.kind in ("pixels", "multiple_of"):
        yield "margin", [{"crop": rounding} for rounding in roundings]
    else:
        settings = product(nearby_fractions(window.value), [*roundings, "none"], roundings)
        yield (
            "fraction",
            [dict(zip(["value", "rounding", "crop"], setting)) for setting in settings],
        )
    if window.kind == "pixels":
        yield "size", [{"value": size} for size in nearby_sizes(window.value, 4)]


def center_changes(window):
    """Returns the alternative ways to round the edges of a centered crop.

    By default, the crop starts at `round((side - length) / 2)`. If `center` is set, the crop starts
    at `round(side / 2) - round(length / 2)`, where `center` and `crop` name the two rounding modes
    (`ROUNDINGS` in steps.py). `end` says how the crop's bottom and right edges are computed.
    """
    if window.crop == "none" or window.kind == "multiple_of":
        return []
    rules = [*product(["down", "even", "up", "below"], ["down", "up", "even"], ["length"])]
    if window.kind != "pixels":
        rules += product(["down", "even", "up"], ["down"], ["symmetric", "clipped"])
        rules.append((None, "even", "rounded"))
    return [dict(zip(["center", "crop", "end"], rule)) for rule in rules]


class Group(NamedTuple):
    """Alternative settings for the resize or the crop (`part`) of the step at `index`."""

    index: int
    part: str
    topic: str
    settings: list

    def apply(self, steps):
        step = steps[self.index]
        for settings in self.settings:
            changed = step._replace(**{self.part: replace(getattr(step, self.part), **settings)})
            yield (*steps[: self.index], changed, *steps[self.index + 1 :])


def groups(steps):
    found = []
    for index, step in enumerate(steps):
        # The window comes first, because a wrong position would hide all other differences.
        if step.window:
            found += [Group(index, "window", *group) for group in window_changes(step.window)]
        if step.resize:
            found += [Group(index, "resize", *group) for group in scaling_changes(step.resize)]
    return found


def center_groups(steps):
    found = []
    for index, step in enumerate(steps):
        if step.window and 0.5 in step.window.position:
            found.append(Group(index, "window", "center", center_changes(step.window)))
    return found


def combine(steps, coupled):
    """Returns `steps` with each combination of the settings of the `coupled` groups."""
    alternatives = [steps]
    for group in coupled:
        alternatives = list(chain.from_iterable(map(group.apply, alternatives)))
    return alternatives


def distinguishing_sizes(group, steps, other):
    """Yields the rare sizes that two formulas of a resize round differently."""
    if group.topic in ("formula", "stride"):
        ours, theirs = steps[group.index].resize, other[group.index].resize
        yield from (size for size in sizes_on_edges(ours) if ours.apply(size) != theirs.apply(size))


def signature(steps, size):
    """Returns a key that is equal for all steps that give an image of `size` the same pixels."""
    # Different nearest-neighbor filters often pick the same source pixels, so the key has the
    # indices of those pixels instead of the filter's name.
    return [
        (placement._replace(filter=None), filters.taps(placement)[0].tolist())
        if placement.filter in filters.NEAREST
        else placement
        for placements in plan(steps, size)
        for placement in placements
    ]


class Search:
    """The search for the resizes and crops that reproduce a preprocessing function.

    `values` calls the function, and converts its tensors back to pixel values. The tensors have
    about `side` pixels per side.
    """

    def __init__(self, values, side):
        self.values = values
        self.side = side
        self.fill = measure_fill(values, side)
        self.sizes = candidate_sizes(side)
        self.tried = set()
        self.probes = []
        self.guesses = []
        for size in [*self.in_pixels(FIRST_SIZES), *self.sizes[:4]]:
            self.add(size)
        # The probes that `loss` uses. Each slows the search, so the others only check its results.
        self.examples = list(self.probes)

    def in_pixels(self, sizes):
        return [tuple(max(round(self.side * factor), 2) for factor in size) for size in sizes]

    def add(self, size, **appearance):
        """Adds a test image of `size` to the probes, unless the function fails on it."""
        self.tried.add(size)
        # A function that converts to grayscale gets gray probes, because converting colors adds
        # rounding noise. The probes of `add_appearances` are always in color.
        is_gray = bool(self.values.gray) and not appearance
        probe = Probe(self.values, size, self.side, is_gray=is_gray, **appearance)
        if probe.observe():
            self.probes.append(probe)

    def loss(self, steps, bound=math.inf):
        """Returns the total error of `steps` on the examples. Stops early beyond `bound`."""
        total = 0
        for probe in self.examples:
            difference = probe.estimate(steps, self.fill)
            total += difference.mean + difference.largest / 20
            if total > bound:
                break
        return total

    def fits(self, steps):
        return not any(self.fails(steps, probe) for probe in self.examples)

    def fails(self, steps, probe):
        """Returns whether `steps` differ from the function on `probe` by more than rounding.

        The whole tensor is compared only if the far cheaper estimate shows a difference.
        """
        return not any(
            measure(steps, self.fill).is_rounding for measure in (probe.estimate, probe.compare)
        )

    def improve(self, steps, alternatives):
        """Returns the best alternative, or else `steps`. In a tie, the first wins."""
        least = self.loss(steps)
        for other in alternatives:
            if (loss := self.loss(other, least)) < least - GAIN_MIN:
                steps = other
                least = loss
        return steps

    def place(self, steps):
        """Returns `steps` with the best positions of their crops, which dominate the error."""
        positions = [group for group in groups(steps) if group.topic == "position"]
        return self.improve(steps, combine(steps, positions))

    def descend(self, steps):
        """Improves one group of settings at a time, until no change lowers the loss."""
        start = None
        while steps != start:
            start = steps
            for index in range(len(groups(steps))):
                steps = self.improve(steps, groups(steps)[index].apply(steps))
        return steps

    def descend_jointly(self, steps):
        for topics in COUPLED_TOPICS:
            by_topic = [
                [group for group in groups(steps) if group.topic == topic] for topic in topics
            ]
            for coupled in product(*by_topic):
                steps = self.improve(steps, combine(steps, coupled))
            if self.fits(steps):
                break
        return self.descend(steps)

    def refine(self, candidates):
        """Improves the candidates until one fits. Returns all of them, the best first."""
        for method, count in [(self.descend, len(candidates)), (self.descend_jointly, FINALISTS)]:
            candidates = sorted(candidates, key=self.loss)
            for index in range(min(count, len(candidates))):
                candidates[index] = method(candidates[index])
                if self.fits(candidates[index]):
                    return [candidates.pop(index), *candidates]
        candidates = sorted(candidates, key=self.loss)
        # The roundings of a crop's center come last, so that a function gets them only if it needs
        # them.
        for steps in [candidates[0], *sorted(self.guesses, key=self.loss)[:FINALISTS]]:
            if centered := self.fit_center(steps):
                return [centered, *candidates]
        return candidates

    def fit_center(self, steps):
        """Tries other roundings of a crop's center. Returns the first steps that fit, or None."""
        for group in center_groups(steps):
            for other in sorted(group.apply(steps), key=self.loss)[:CENTER_FINALISTS]:
                other = self.descend(other)
                other = self.improve(other, group.apply(other))
                if self.fits(other):
                    return other
        return None

    def add_distinguishing_probes(self, steps):
        """Adds test images that tell `steps` from similar candidates that match equally so far."""
        expected = cache(partial(signature, steps))
        for group in groups(steps) + center_groups(steps):
            for other in group.apply(steps):
                if other == steps:
                    continue
                sizes = chain(self.tried, self.sizes, distinguishing_sizes(group, steps, other))
                size = next(
                    (size for size in sizes if signature(other, size) != expected(size)), None
                )
                if size and size not in self.tried:
                    self.add(size)

    def add_checks(self):
        """Adds test images of more sizes, to expose steps that fit only the first images."""
        for size in [*self.in_pixels(CHECK_SIZES), *ABSOLUTE_CHECK_SIZES, *self.sizes[4:24]]:
            self.add(size)

    def add_appearances(self):
        """Adds dark, bright and bordered test images, to expose a dependence on the content."""
        for level in (12, 242):
            self.add(self.sizes[0], level=level, contrast=0.08)
        for margin in (0, 255):
            self.add(self.in_pixels(FIRST_SIZES)[1], margin=margin, contrast=0.5)

    def run(self):
        """Returns the nearest steps, their worst difference, and the test image that shows it."""
        tensor_sizes = [probe.observed.shape[:2] for probe in self.probes]
        self.guesses = list(map(self.place, guesses(self.values, self.side, tensor_sizes)))
        candidates = self.refine(self.guesses)
        if self.fits(candidates[0]):
            self.add_checks()
        # Each round adds a probe or an example, of which there are finitely many.
        while self.fits(candidates[0]):
            count = len(self.probes)
            if failures := [probe for probe in self.probes if self.fails(candidates[0], probe)]:
                # Put them first: most alternatives fail on them too, so `loss` stops early.
                self.examples[:0] = failures[:COUNTEREXAMPLES]
                candidates = self.refine(candidates)
                continue
            self.add_distinguishing_probes(candidates[0])
            if len(self.probes) == count:
                break
        steps = candidates[0]
        self.add_appearances()
        differences = [(probe.compare(steps, self.fill), probe) for probe in self.probes]
        return steps, *max(differences, key=lambda pair: (not pair[0].is_rounding, pair[0]))
