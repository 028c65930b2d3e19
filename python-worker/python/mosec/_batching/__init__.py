"""Runs workers that get batches. Start at `batch_loop`.

A batch may need several calls of `forward`: groups of similar cost, halves after a lack of memory (ADR 35), or one
for each key (ADR 88). Between these calls, later batches can overtake it (ADR 67).
"""
