"""Canaries of engines and generators."""

import contextlib
from collections import Counter
from typing import Any

import openai
import pytest
from kit import Cluster, wait_until
from support import APP, GENERATOR, PIPELINE, Stream, deploy

HEADER = {"x-canary": "1"}
CANARY = {"weight": "25%", "header": {"name": "x-canary", "value": "1"}}


@pytest.mark.parametrize("stage", [APP, GENERATOR], ids=lambda stage: stage["name"])
def test_canary_gets_its_share_and_is_reverted_if_its_streams_fail(cluster: Cluster, stage: dict[str, Any]) -> None:
    def revision(headers: dict[str, str] | None = None) -> str:
        stream = Stream(cluster.url, stage["name"], headers=headers)
        with contextlib.suppress(openai.APIError):
            stream.finish()
        return stream.replica.revision

    deploy(cluster, stage)
    rollout = {"canary": CANARY, "min_healthy_time": 0}
    deploy(cluster, stage, revision="new", rollout=rollout)
    assert {revision(HEADER) for _ in range(8)} == {"new"}
    assert 7 <= Counter(revision() for _ in range(40))["new"] <= 13
    cluster.mosectl("rollout", "abort", PIPELINE)

    # These streams begin with status 200, and fail after their second token.
    rollout["thresholds"] = {"max_error_rate": "10%", "min_requests": 10}
    deploy(cluster, stage | {"env": {"FAIL": 1}}, revision="broken", rollout=rollout)
    assert revision(HEADER) == "broken"
    logs = ("logs", PIPELINE, "--tail=all")
    wait_until(lambda: "the model is broken" in cluster.mosectl(*logs), "the logs have the error")
    wait_until(lambda: revision(HEADER) == "old", "the update is reverted")
    assert "max_error_rate" in cluster.mosectl("rollout", "status", PIPELINE)
