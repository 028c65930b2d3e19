"""`make bench-report`: runs the benchmarks with one wheel, and writes their tables into REPORT.md and the README."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
