"""Modes for development: `--debug`, `--dry-run` and `--reload`."""
