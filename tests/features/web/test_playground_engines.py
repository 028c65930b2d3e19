"""The playground builds forms from an engine's own OpenAPI document."""

import json
from pathlib import Path

import pytest
from kit import Cluster
from playground_steps import PLAYGROUND, attach, result, send
from selenium.webdriver.support.select import Select


@pytest.fixture(scope="module")
def url():
    routes = [{"path": "/app", "strip": "/app"}, {"path": "/"}, {"path": "/openapi.json"}, {"path": "/tasks"}]
    stages = [{"name": "app", "engine": "uvicorn app:app --uds {socket}"}]
    source = Path(__file__).parent / "playground_service"
    with Cluster() as cluster:
        cluster.up()
        cluster.deploy({"pipeline": "app", "source": source, "stages": stages, "routes": routes})
        yield cluster.url + PLAYGROUND


@pytest.mark.parametrize(("route", "prefix"), [("/app", "/app"), ("/", ""), ("/openapi.json", "")])
def test_forms_have_parameters_fields_and_uploads(page, url, tmp_path, route, prefix):
    page.open(f"{url}#{route}")
    page.find("button", "Load forms")
    # Such a request would start a stopped pipeline.
    assert not page.run("return performance.getEntries().some(({name}) => /^[^#]*openapi.json/.test(name))")
    page.click("Load forms")
    for label, text in {"voice": "Zoë?", "times": "2", "text": "ha"}.items():
        page.fill(label, text)
    send(page)
    assert json.loads(result(page)) == ["Zoë?", "haha"]

    Select(page.field("Operation")).select_by_visible_text(f"POST {prefix}/upload")
    (tmp_path / "note").write_text("hello")
    attach(page, "audio", tmp_path / "note")
    page.fill("language", "en")
    send(page)
    assert json.loads(page.find(".result", "hello").text) == ["hello", "en"]

    Select(page.field("Operation")).select_by_visible_text(f"GET {prefix}/tasks/{{number}}")
    page.fill("number", "75")
    send(page)
    assert page.find(".result", "75").text == "75"
    page.assert_accessible()


def test_a_route_without_a_document_says_where_the_page_has_looked(page, url):
    page.open(f"{url}#/tasks")
    page.click("Load forms")
    assert "/tasks/docs.json responded with status 422" in page.find("main", "Found no OpenAPI document").text
