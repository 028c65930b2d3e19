"""Finds the user's code, checks its worker classes, and loads it in other processes."""
