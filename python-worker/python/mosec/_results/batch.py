"""Hot path. Checks that a call for several items has returned one result for each."""

from collections.abc import Mapping, MappingView, Set
from typing import Any

from mosec._results.plain import BINARY, type_name


def batch_results(results: Any, count: int, method: str = "forward") -> list[Any]:
    """Returns the result of each item. Splits arrays and tensors by rows. `method`: name of the call in errors."""
    if type(results) is not list:
        if advice := _find_problem(results):
            text = f"{method} returned {type_name(results)}, expected a list with one result for each item: {advice}"
            raise TypeError(text) from results if isinstance(results, BaseException) else None
        results = list(results)
    if len(results) != count:
        raise ValueError(f"{method} returned {len(results)} results for a batch of {count}")
    return results


def _find_problem(results: Any) -> str | None:
    """Returns advice if iterating over a value does not give results in the order of the items."""
    type_ = type(results)
    if results is None:
        return "add a `return`"
    if isinstance(results, BaseException):
        return "raise the error to fail all items"
    if isinstance(results, (str, *BINARY)):
        return "put it into a list, also if the batch has only one item"
    # A `Dataset` of Hugging Face also has column names, but iterates over its rows.
    if hasattr(type_, "columns"):
        return 'convert the table to rows, for example with `to_dict("records")`'
    # Named tuples have `_fields`, and those of native code, such as the result of `torch.topk`, have `n_fields`.
    if isinstance(results, Mapping) or hasattr(type_, "_fields") or hasattr(type_, "n_fields"):
        return "return one of its fields, or combine the fields with `zip`"
    if isinstance(results, Set) and not isinstance(results, MappingView):
        return "a set has no order"
    if hasattr(type_, "__next__") and not hasattr(type_, "__len__"):
        return "pass it to `list`"
    try:
        len(results)
    except TypeError:  # also raised by arrays without dimensions, and by sparse matrices
        return "keep the dimension of the batch, and use a dense array" if hasattr(results, "shape") else "use a list"
    return None
