"""The life of a worker process: it starts and ends like a child that `multiprocessing` has spawned.

docs/adr/0033-workers-start-like-spawned-children.md lists the differences and their reasons.
"""
