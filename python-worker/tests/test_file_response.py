"""`FileResponse` sends a file, and a path stays text."""

from pathlib import Path

import pytest
from kit import Service

from mosec import FileResponse


@pytest.mark.parametrize(
    ("name", "options", "expected"),
    [
        ("a.MP4", {}, "video/mp4"),
        ("a", {"filename": "b.png"}, "image/png"),
        ("a.png", {"filename": "data:text/html,b"}, "image/png"),
        ("a.csv.gz", {}, "application/octet-stream"),
        ("a.png", {"content_type": "x/y"}, "x/y"),
    ],
)
def test_the_content_type_follows_the_name(tmp_path, name, options, expected):
    (tmp_path / name).touch()
    assert FileResponse(tmp_path / name, **options).headers["content-type"] == expected
    assert (tmp_path / name).exists()


def test_any_filename_stays_inside_its_header(tmp_path):
    (path := tmp_path / "a").write_bytes(b"data")
    response = FileResponse(path, filename='../é"\n.txt', delete=True)
    assert (response.body, path.exists()) == (b"data", False)
    expected = "attachment; filename=\"..____.txt\"; filename*=UTF-8''..%2F%C3%A9%22%0A.txt"
    assert response.headers["content-disposition"] == expected


SCRIPT = """
import pathlib, mosec
class Model(mosec.Worker):
    def forward(self, data):
        return pathlib.Path(data)
if __name__ == "__main__":
    server = mosec.Server()
    server.append_worker(Model)
    server.run()
"""


def test_a_path_stays_text_and_gets_a_hint(tmp_path: Path):
    with Service(tmp_path, SCRIPT) as service:
        assert service.post("/inference", b'"a.mp4"').body == b'"a.mp4"'
        service.wait_until(lambda: "mosec.FileResponse(path)" in service.output, "the hint")
