"""Runs each case inside a handler."""

from cases import CASES
from lockstep import Context, Machine, dispatch


def native(_: Context) -> str:
    import numpy

    return numpy.__version__


machine = Machine(query=dispatch(case=lambda _, name: ascii(CASES[name]()), native=native))
