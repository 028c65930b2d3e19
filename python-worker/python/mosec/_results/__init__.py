"""Converts what models return, such as arrays, tensors and dataclasses. Imports none of their packages."""
