"""Prints the log level and the warnings of `Server()`. With the variable `COMPAT_RUN`, also starts the service."""

import json
import os
import warnings
from typing import Any

from mosec import Server, Worker, get_logger


class Worker1(Worker):
    def forward(self, data: Any) -> Any:
        return data


if __name__ == "__main__":
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        server = Server()
    warning_names = sorted({warning.category.__name__ for warning in caught})
    print(json.dumps({"warnings": warning_names, "level": get_logger().getEffectiveLevel()}), flush=True)
    if "COMPAT_RUN" in os.environ:
        server.append_worker(Worker1)
        server.run()
