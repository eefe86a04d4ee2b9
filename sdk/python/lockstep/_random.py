"""Random numbers that follow a call's seed."""

import random

_MASK = (1 << 64) - 1


class SplitMix(random.Random):
    """The SplitMix64 generator, which all SDKs use. Unlike Python's own, it takes almost no steps to seed."""

    def seed(self, a: object = 0, version: int = 2) -> None:
        """Starts the series of a seed."""
        self._state = (a if isinstance(a, int) else random.Random(str(a)).getrandbits(64)) & _MASK
        self.gauss_next = None

    def getstate(self) -> tuple[int]:
        """Returns the position in the series."""
        return (self._state,)

    def setstate(self, state: tuple[int, ...]) -> None:
        """Returns to a position in the series."""
        self.seed(state[0])

    def getrandbits(self, k: int, /) -> int:
        """Returns an integer of `k` random bits."""
        bits = 0
        for _ in range(0, k, 64):
            z = self._state = (self._state + 0x9E3779B97F4A7C15) & _MASK
            z = ((z ^ z >> 30) * 0xBF58476D1CE4E5B9) & _MASK
            z = ((z ^ z >> 27) * 0x94D049BB133111EB) & _MASK
            bits = bits << 64 | z ^ z >> 31
        return bits >> -k % 64

    def random(self) -> float:
        """Returns a number from 0 up to but excluding 1."""
        return self.getrandbits(53) / (1 << 53)
