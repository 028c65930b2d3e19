"""Gives each fork the random numbers of a new process: its own, unless the preloaded code has set a seed."""

import pickle
import random
import sys
from collections.abc import Callable
from types import ModuleType

from mosec._preload.observe import after_import, before_call


class Seeds:
    """Covers the global generators of `random`, NumPy and PyTorch. Create it before user code runs."""

    def __init__(self) -> None:
        self._python = _Generator(random, random.getstate)
        self._python_state: tuple[object, ...] | None = None
        self._numpy: _Generator | None = None
        self._torch_seed: int | None = None
        after_import("numpy.random", self._watch_numpy)
        after_import("torch.random", self._watch_torch)

    def save(self) -> None:
        """Call this in the template, because Python reseeds `random` during a fork."""
        self._python_state = random.getstate() if self._python.is_seeded() else None

    def renew(self) -> None:
        """Call this in a fork."""
        if self._python_state:
            random.setstate(self._python_state)
        if (numpy := sys.modules.get("numpy.random")) and not (self._numpy and self._numpy.is_seeded()):
            numpy.seed()
        # The generators of GPUs do not exist yet.
        if (torch := sys.modules.get("torch.random")) and self._torch_seed in (None, torch.initial_seed()):
            torch.default_generator.seed()

    def _watch_numpy(self, module: ModuleType) -> None:
        self._numpy = _Generator(module, lambda: pickle.dumps(module.get_state(legacy=False)))

    def _watch_torch(self, module: ModuleType) -> None:
        self._torch_seed = module.initial_seed()


class _Generator:
    """A generator that does not remember its seed."""

    def __init__(self, module: ModuleType, get_state: Callable[[], object]) -> None:
        self._get_state = get_state
        self._state_before_seed: object = None
        before_call(module, "seed", self._record)

    def is_seeded(self) -> bool:
        # Libraries set a seed to fill a table, and then restore the state.
        return self._state_before_seed not in (None, self._get_state())

    def _record(self, seed: object = None, *_others: object) -> None:
        self._state_before_seed = None if seed is None else self._state_before_seed or self._get_state()
