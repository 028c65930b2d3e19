"""Compares the OpenAPI document and the page that shows it."""

import json
import re

from harness import ABSENT, ANY, Difference, Response, Run, case

MORE_DETAILS = "announced: bodies and responses of every route are described, typed or not"
HAS_ETAG = "announced: an ETag shows that a document is unchanged; range requests are not supported"
PATHS = ("/packed", "/typed", "/typed/batch", "/array")


@case(
    differs=[
        Difference("version", "3.2.0", "3.1.0", "announced: the version that most tools support"),
        *(Difference(f"{path} / request", ANY, re.compile(".*"), MORE_DETAILS) for path in PATHS),
        *(Difference(f"{path} / responses / 200", [], ANY, MORE_DETAILS) for path in PATHS),
        *(
            Difference(f"{key} / header {header}", ANY, ABSENT, HAS_ETAG)
            for key in ("document", "page")
            for header in ("accept-ranges", "last-modified")
        ),
        Difference("page / header vary", ABSENT, "accept-encoding", "announced: the page is stored compressed"),
    ],
)
def test_openapi_document_describes_every_route(run: Run) -> None:
    with run.serve("mixins.py") as service:
        document = service.get("/openapi/metadata.json")
        openapi = json.loads(document.body)
        run.record("version", openapi["openapi"], spec="3.2.0")
        run.record("title", openapi["info"]["title"], spec="Mosec API")
        run.record("paths", {path: sorted(methods) for path, methods in openapi["paths"].items()})
        for path in PATHS:
            operation = openapi["paths"][path]["post"]
            run.record(f"{path} / request", json.dumps(operation.get("requestBody"), sort_keys=True))
            responses = operation["responses"]
            run.record(f"{path} / responses", {code: sorted(responses[code].get("content", {})) for code in responses})
        for name, component in openapi.get("components", {}).items():
            run.record(f"components / {name}", json.dumps(component, sort_keys=True))
        document.body = b""
        run.record(
            "document", without_length(document), spec={"status": 200, "header content-type": "application/json"}
        )
        etag = document.header("etag") or ""
        unchanged = service.get("/openapi/metadata.json", headers={"if-none-match": etag})
        run.record("unchanged document", unchanged.status, spec=304)
        redirect = {"status": 307, "header location": "/openapi/swagger/"}
        run.record("swagger", service.get("/openapi/swagger"), spec=redirect)
        page = service.get("/openapi/swagger/")
        html = page.body.decode()
        run.record("page refers to the document", "/openapi/metadata.json" in html or "Mosec API" in html, spec=True)
        page.body = b""
        run.record("page", without_length(page), spec={"status": 200})
        for method in ("POST", "HEAD"):
            run.record(f"{method} document", service.request(method, "/openapi/metadata.json").status)
        run.record("/openapi", service.get("/openapi").status)
        run.record("with a query", service.get("/openapi/swagger?a=b"), spec=redirect)
        run.record("other file", service.get("/openapi/swagger/other.js").status, spec=404)


def without_length(response: Response) -> Response:
    """Replaces the value of `content-length`."""
    response.headers = [(name, "<length>" if name == "content-length" else value) for name, value in response.headers]
    return response
