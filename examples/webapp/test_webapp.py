"""Tests the application in a browser and with curl, on one machine and on a cluster."""

import json
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

MISSING = "examples/webapp/requirements.txt is not installed"
Image = pytest.importorskip("PIL.Image", reason=MISSING)
pytest.importorskip("pydantic", reason=MISSING)
pytest.importorskip("python_multipart", reason=MISSING)

PALETTE = {
    "filename": "flag.png",
    "swatches": [{"color": "#000080", "share": 0.75}, {"color": "#ffff00", "share": 0.25}],
}


@pytest.fixture(scope="module", params=["standalone", "cluster"])
def service(request: pytest.FixtureRequest, serve: Callable[..., Any]) -> Iterator[Any]:
    with serve(
        Path(__file__).with_name("server.py"), request.param, env={"MOSEC_KEYS": "a-key-for-the-tests"}
    ) as running:
        yield running


@pytest.fixture
def picture(tmp_path: Path) -> Path:
    """Returns a file with the colors of `PALETTE`. It has 750 KiB, because it is not compressed."""
    flag = Image.new("RGB", (512, 512), "#000080")
    flag.paste("#ffff00", (0, 0, 256, 256))
    flag.save(tmp_path / "flag.png", compress_level=0)
    return tmp_path / "flag.png"


@pytest.fixture
def page(service: Any, browser: Any, find: Any) -> None:
    """Opens the page and enters the key."""
    browser.get(f"{service.url}/app")
    find("#key").send_keys(service.key)


def test_page_uploads_a_picture_and_rates_its_colors(page: None, find: Any, picture: Path) -> None:
    find("[name=picture]").send_keys(str(picture))
    find("#palette button").click()
    assert find("#swatches:not(:empty), #error:not(:empty)").text.splitlines() == ["#000080 75%", "#ffff00 25%"]
    find("#contrast button").click()
    assert find("#rating:not(:empty), #error:not(:empty)").text == "14.91:1 is readable"


def test_page_shows_errors(page: None, find: Any) -> None:
    find("[name=picture]").send_keys(__file__)
    find("#palette button").click()
    assert find("#error:not(:empty)").text.startswith("422 request validation error: cannot read test_webapp.py")
    find("[name=background]").send_keys("x")
    find("#contrast button").click()
    assert find("#error:not(:empty)").text.endswith(" - at `$.background`")


def test_wrong_key_is_rejected(page: None, find: Any) -> None:
    find("#key").send_keys("x")
    find("#contrast button").click()
    assert find("#rating:not(:empty), #error:not(:empty)").text == "401 the API key is not valid"


@pytest.mark.long
def test_swagger_page_uploads_a_picture(service: Any, browser: Any, find: Any, picture: Path) -> None:
    browser.get(f"{service.url}/openapi/swagger/")
    find(".auth-wrapper .authorize").click()
    find(".auth-container input").send_keys(service.key)
    find(".auth-btn-wrapper .authorize").click()
    find(".auth-btn-wrapper .btn-done").click()
    find("[data-path='/palette']").click()
    find(".try-out__btn").click()
    find("input[type=file]:enabled").send_keys(str(picture))
    find(".execute").click()
    assert json.loads(find(".live-responses-table .highlight-code pre").text) == PALETTE


def test_curl_uploads_a_picture(service: Any, picture: Path) -> None:
    def upload(colors: int) -> str:
        command = ["curl", "-sS", "-F", f"picture=@{picture}", "-F", f"colors={colors}", f"{service.url}/palette"]
        command += ["-H", f"Authorization: Bearer {service.key}"]
        return subprocess.run(command, capture_output=True, text=True, check=True, timeout=120).stdout

    assert json.loads(upload(2)) == PALETTE
    assert upload(13) == "request validation error: Input should be less than or equal to 12 - at `$.colors`"


def test_batches_do_not_change_answers(service: Any, check_batches: Callable[..., None]) -> None:
    pairs = [{"text": text, "background": "#ffffff"} for text in ("#000000", "#808080", "#ffff00")]
    # A quick stage with adaptive batching forms batches only if many requests arrive at once.
    check_batches(f"{service.url}/contrast", pairs, "-c128", f"--header=authorization: Bearer {service.key}")
