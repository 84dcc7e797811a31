"""Planted bugs. The simulator must find these, or it would not find real bugs either.

Each mutation removes one guard or gets one step wrong, by patching the production code for the duration of a
`with` block. `pitfall` is the number of the matching entry in the list of pitfalls, or 0. Each bug names a
staged test that finds it, or has a seed in `planted_seeds.json` (docs/internals/simulator.md).
"""

import pkgutil
from importlib import import_module

from tests.sim.planted.plant import MUTATIONS, Mutation

__all__ = ["MUTATIONS", "Mutation"]

for _module in pkgutil.iter_modules(__path__):
    import_module(f"{__name__}.{_module.name}")
