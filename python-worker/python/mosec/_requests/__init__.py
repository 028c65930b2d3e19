"""Converts the bodies of requests to the types in the annotations of a worker."""
