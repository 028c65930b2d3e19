"""Lets a worker call other stages of its pipeline.

A call passes through `handle`, `callee` and `link` to the node agent. `formats` encodes it and decodes its response,
`slots` limits the open calls, and `scope` ties them to their request, unless `waiters` finds another use.
`create` sets them up for a worker.
"""
