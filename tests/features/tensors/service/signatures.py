"""The tensors of two models that run both here and in Triton."""

DTYPES = {
    "BOOL": "bool",
    **{f"{kind}{bits}": f"{kind.lower()}{bits}" for kind in ("INT", "UINT") for bits in (8, 16, 32, 64)},
    **{f"FP{bits}": f"float{bits}" for bits in (16, 32, 64)},
    "BYTES": "object",
}
BATCH_SIZES = {"batched": 8, "whole": 1}


def signature(model, prefix):
    """Returns a tensor of each type. `whole` lacks FP16, so that it can be called without binary data."""
    types = [name for name in DTYPES if (model, name) != ("whole", "FP16")]
    fewest_axes = 2 if BATCH_SIZES[model] > 1 else 1
    return {f"{prefix}_{name}": (name, [-1] * (fewest_axes + index % 3)) for index, name in enumerate(types)}
