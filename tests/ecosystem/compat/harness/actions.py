"""Creates requests for the worker in `services/actor.py`."""

import json
from typing import Any

from .service import START_TIMEOUT, Service


def actions(**named: Any) -> bytes:
    """Returns a request that makes the worker perform these actions. Underscores in names become spaces."""
    return json.dumps({key.replace("_", " "): value for key, value in named.items()}).encode()


def wait_for_workers(service: Service, count: int = 2) -> list[int]:
    """Waits until `count` different workers have served a request. Returns their ids."""
    ids: set[int] = set()

    def collect_ids() -> bool:
        responses = service.post_all([actions(about=1, sleep=0.2)] * count)
        ids.update(json.loads(response.body)["worker_id"] for response in responses if response.status == 200)
        return len(ids) >= count

    service.wait_until(collect_ids, START_TIMEOUT)
    return sorted(ids)
