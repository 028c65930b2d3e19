"""Makes glibc reuse the memory of large results and tensors, instead of returning it to the kernel each time."""

# Just below the highest threshold that glibc selects by itself, see `M_MMAP_THRESHOLD` in mallopt(3).
_BLOCK_BYTES = 31 << 20


def keep_freed_memory() -> None:
    """Lets blocks of up to 31 MiB come from the heap, whose end then keeps at most twice as much free memory.

    glibc raises both limits when a program frees such a block. Unlike `mallopt`, this has no effect if the user has set
    the limits with `MALLOC_MMAP_THRESHOLD_` or `MALLOC_TRIM_THRESHOLD_`. The pages of the block are never touched.
    """
    bytes(_BLOCK_BYTES)
