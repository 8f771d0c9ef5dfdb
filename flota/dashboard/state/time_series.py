"""A compact time series with a fixed step and a bounded length. Pure."""

import math
from array import array
from collections.abc import Callable, Sequence
from typing import NamedTuple

# Combines a step's value with a further sample. The third argument counts the step's samples, including that one.
type Merge = Callable[[float, float, int], float]
type Point = tuple[float, tuple[float, ...]]


def mean(old: float, new: float, samples: int) -> float:
    return old + (new - old) / samples


def lowest(old: float, new: float, samples: int) -> float:
    return min(old, new)


def total(old: float, new: float, samples: int) -> float:
    return old + new


class SavedLine(NamedTuple):
    """The state of a Line."""

    last_step: int
    samples: int
    values: bytes


class Line:
    """The last `size` steps of a series. A step has `width` values of four bytes, which are NaN without a sample."""

    def __init__(self, size: int, step: float, width: int, merge: Merge) -> None:
        self.width = width
        self._size = size
        self._step = step
        self._merge = merge
        self._values = array("f")
        # The newest step, counted from the epoch, and the number of its samples.
        self._last_step = 0
        self._samples = 0

    def add(self, now: float, values: Sequence[float]) -> None:
        """Add a sample. After the clock was set back, it replaces the steps that now lie in the future."""
        step = int(now // self._step)
        ahead = step - self._last_step
        if self._values and ahead == 0:
            self._samples += 1
            for index, value in enumerate(values, -self.width):
                self._values[index] = self._merge(self._values[index], value, self._samples)
            return
        if abs(ahead) >= self._size:
            del self._values[:]
        elif ahead < 0:
            del self._values[(ahead - 1) * self.width :]
        elif self._values:
            self._values.extend([math.nan] * ((ahead - 1) * self.width))
        self._values.extend(values)
        del self._values[: -self._size * self.width]
        self._last_step = step
        self._samples = 1

    def points(self, since: float, until: float) -> list[Point]:
        """Return the start and the values of each step in this period that has a sample, oldest first."""
        first_step = self._last_step + 1 - len(self._values) // self.width
        found = []
        for step in range(
            max(first_step, int(since // self._step)), min(self._last_step, int(until // self._step)) + 1
        ):
            index = (step - first_step) * self.width
            if not math.isnan(self._values[index]):
                found.append((step * self._step, tuple(self._values[index : index + self.width])))
        return found

    def is_expired(self, now: float) -> bool:
        """Whether the newest sample is older than the series' time span."""
        return now // self._step - self._last_step >= self._size

    def export(self) -> SavedLine:
        return SavedLine(self._last_step, self._samples, self._values.tobytes())

    def restore(self, saved: SavedLine) -> None:
        """Load the output of `export`. Raises ValueError."""
        values = array("f", saved.values)
        if len(values) % self.width or len(values) > self._size * self.width or saved.samples < 0:
            raise ValueError("a series has another shape")
        self._values = values
        self._last_step = saved.last_step
        self._samples = saved.samples
