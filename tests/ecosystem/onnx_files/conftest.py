"""Makes the helper modules and fixtures of python-worker/tests available. `make test-models` runs these tests."""

import runpy
import sys
from pathlib import Path

HELPERS = Path(__file__).resolve().parents[3] / "python-worker/tests"
sys.path.append(str(HELPERS))

# That file cannot be imported, because it has the same module name as this one.
fixtures = runpy.run_path(str(HELPERS / "conftest.py"))
isolate_options, log_records = fixtures["isolate_options"], fixtures["log_records"]
