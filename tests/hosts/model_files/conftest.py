"""Makes `bench/cluster.py` and the helpers of the examples importable."""

import sys
from pathlib import Path

ROOT = Path(__file__).parents[3]
sys.path += [str(ROOT / "bench"), str(ROOT)]
