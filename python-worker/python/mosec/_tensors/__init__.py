"""Runs workers with `TensorMixin` (ADR 91). Start at `loop`. Only their processes import this package."""

from mosec.mixin.optional import require

require("numpy", "TensorMixin", "numpy")
