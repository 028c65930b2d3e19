"""Two stages that return the revision of their pipeline."""

import os
import time

from mosec import Worker

REVISION = os.environ.get("REVISION", "")
# Duration of a batch in the first stage. The default is long enough that batches are in progress during every update.
SECONDS = float(os.environ.get("SECONDS", "0.25"))


class Slow(Worker):
    def forward(self, data):
        time.sleep(SECONDS)
        return [{**item, "first": REVISION} for item in data]


class Last(Worker):
    def forward(self, data):
        return [{**item, "last": REVISION} for item in data]
