"""Runs workers that get a connection for each request instead of batches. Start at `independent`."""
