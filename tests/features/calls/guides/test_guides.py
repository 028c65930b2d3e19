"""Runs the counterparts of the composition examples of Ray Serve and BentoML."""

from importlib import import_module
from pathlib import Path

import pytest

from mosec.testing import TestClient

pytestmark = pytest.mark.long

EXCHANGES: dict[str, list[tuple[object, object]]] = {
    "ray_branch": [
        ({"unit": "mi", "amount": 2}, "3218 m"),
        ({"unit": "lb", "amount": 2}, "908 g"),
        ({"unit": "oz", "amount": 2}, "unknown unit"),
    ],
    "ray_chain": [("composition", "comp...")],
    "ray_overlap": [
        ({"text": " a ", "overlap": False}, "waited: a"),
        ({"text": " a ", "overlap": True}, "overlapped: a"),
    ],
    "ray_task": [({}, "KEEP GOING")],
    "bento_resources": [
        ({"pixels": [3, 9], "text": "a b", "row": {"x": 1, "y": 4}}, {"pixels": 9, "text": 2, "row": 5})
    ],
    "bento_sequence": [([1, 2, 6], [4, 1, 9])],
    "bento_ensemble": [([1.25, 3], [1.5, 3])],
    "bento_graph": [("rain", [{"draft": "rain all day", "rating": 3}, {"draft": "rain now", "rating": 2}])],
}


@pytest.fixture(autouse=True)
def importable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(Path(__file__).parent)


def serve(script: str) -> TestClient:
    return TestClient(import_module(script).server)


@pytest.mark.parametrize("script", EXCHANGES)
def test_results(script: str) -> None:
    with serve(script) as client:
        for request, expected in EXCHANGES[script]:
            response = client.post("/inference", json=request)
            response.raise_for_status()
            assert response.json() == expected


def test_parts_are_passed_on() -> None:
    with serve("ray_stream") as client:
        assert client.post("/inference", json="a b c").text == "data: a\n\ndata: b\n\ndata: c\n\n"


def test_routes_share_a_callee() -> None:
    with serve("bento_shared") as client:
        assert client.post("/upper", json="Ab").json() == "AB"
        assert client.post("/lower", json="Ab").json() == "ab"
        assert client.post("/both", json="Ab").json() == {"upper": "AB", "lower": "ab"}


def test_upload_with_options() -> None:
    files = {"picture": bytes([10, 200])}
    with serve("bento_upload") as client:
        assert client.post("/inference", files=files, data={"style": '{"ink": 7, "repeat": 2}'}).content == bytes(
            [0, 0, 7, 7]
        )
        assert client.post("/inference", files=files, data={"style": "{}"}).status_code == 422


def test_another_service(monkeypatch: pytest.MonkeyPatch) -> None:
    with serve("bento_sequence") as upstream:
        monkeypatch.setenv("UPSTREAM", f"{upstream.url}/inference")
        with serve("bento_external") as client:
            assert client.post("/inference", json=[1, 2, 6]).json() == 9
