"""Workers that need no framework."""

import json
import sys
from pathlib import Path
from typing import Any

from mosec import Worker


class OnCpu(Worker):
    def forward(self, data: Any) -> Any:
        return data


class CudaVersion(Worker):
    """Responds with the version of CUDA for which conda has selected the packages."""

    def forward(self, data: Any) -> Any:
        (record,) = Path(sys.prefix).glob("conda-meta/cuda-version-*.json")
        return json.loads(record.read_text())["version"]
