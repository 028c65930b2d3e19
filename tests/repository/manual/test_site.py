"""Tests the site that `make docs` has built, and the pages that messages name."""

import functools
import re
import subprocess
import threading
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import pytest
from kit import ROOT, browser, wait_until

from docs.tools.pages import MARKDOWN

SITE = ROOT / "target/docs/site"
PAGES = sorted(page.relative_to(ROOT / "docs") for page in ROOT.glob("docs/*/*.md"))
RELEASES = sorted(path.name for path in (ROOT / "tests/releases/data").iterdir())


def html_path(page):
    return str(page).replace("README.md", "index.md").removesuffix(".md") + ".html"


@pytest.fixture(scope="module")
def url():
    with ThreadingHTTPServer(("127.0.0.1", 0), functools.partial(SimpleHTTPRequestHandler, directory=SITE)) as server:
        threading.Thread(target=server.serve_forever).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.fixture(scope="module")
def page():
    if not browser.IS_INSTALLED:
        pytest.skip(browser.NOT_INSTALLED)
    with browser.chromium() as driver:
        # The theme hides diagrams and the search in closed shadow trees.
        script = """{ const attach = Element.prototype.attachShadow; window.roots = [];
            Element.prototype.attachShadow = function (o) { roots.push(attach.call(this, o)); return roots.at(-1) } }"""
        driver.execute_cdp_cmd("Page.addScriptToEvaluateOnNewDocument", {"source": script})
        yield browser.Page(driver)


def hidden_elements(page, selector):
    return page.run("return roots.flatMap((root) => [...root.querySelectorAll(arguments[0])])", selector)


def named_pages(*commit):
    """Returns the pages and headings that the code names. For a release, only those that its users can see."""
    command = ["git", "grep", "-I", r"docs/.*\.md", *commit, "--", ":!*.md", ":!*tests*", ":!docs/tools"]
    lines = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
    # Of the comments in Rust, only those of arguments become help.
    internal = re.compile(r"//!|include_str!|inherited_env\.rs|keys/limit\.rs")
    text = "\n".join(line for line in lines if not (commit and internal.search(line)))
    return set(re.findall(r'docs/([\w/-]+\.md)(?:(?:#|, ")([\w-]+(?:[\w ]*(?="))?))?', text))


@pytest.mark.parametrize("commit", [*((release,) for release in RELEASES), ()], ids=[*RELEASES, "current"])
def test_pages_that_messages_name_exist(commit):
    named = named_pages(*commit)
    assert any(heading for _, heading in named)
    for name, heading in named:
        assert (ROOT / "docs" / name).is_file()
        html = (SITE / html_path(name)).read_text()
        assert not heading or f'id="{heading.lower().replace(" ", "-")}"' in html, f"{name} lacks {heading!r}"


def test_pages_have_the_same_structure_as_on_github():
    def structure(html):
        return re.findall(r"</?(?:ol|ul|li|pre|tr|h[1-6])\b", html)

    different = []
    for name in PAGES:
        article = re.search(r"(?s)<h1.*</article>", (SITE / html_path(name)).read_text())[0]
        if structure(article) != structure(MARKDOWN.render((ROOT / "docs" / name).read_text())):
            different.append(str(name))
    assert not different, "add empty lines around the lists, tables and blocks of these pages"


def test_no_page_loads_a_file_from_another_host():
    loads = re.compile(r'<(?:\w+ [^>]*src|link (?![^>]*"(?:canonical|alternate)")[^>]*href)="(?:https?:)?//[^"]*')
    assert [found for file in SITE.rglob("*.html") for found in loads.findall(file.read_text())] == []


def test_llms_txt_leads_to_the_text_of_the_pages():
    links = re.findall(r"/((?:tutorial|guides|concepts|reference)/[\w-]+\.md)", (SITE / "llms.txt").read_text())
    assert len(set(links)) == len([name for name in PAGES if name.parts[0] != "adr"])
    assert all((SITE / link).read_text().startswith("# ") for link in links)


def test_the_search_finds_a_flag(page, url):
    page.open(url)
    field = wait_until(lambda: hidden_elements(page, "input"), "the search")[0]
    page.click("Search", "button")
    wait_until(field.is_displayed, "the dialog")
    field.send_keys("leave-on-stop")
    wait_until(lambda: hidden_elements(page, "a[href*='reference/daemons.html']"), "a result")
    page.assert_clean()


@pytest.mark.parametrize("name", [str(name) for name in PAGES if "```mermaid" in (ROOT / "docs" / name).read_text()])
def test_diagrams_are_drawn(page, url, name):
    count = (ROOT / "docs" / name).read_text().count("```mermaid")
    page.open(f"{url}/{html_path(name)}")
    drawn = "svg[aria-roledescription]:not([aria-roledescription=error])"
    wait_until(lambda: len(hidden_elements(page, drawn)) == count, f"{count} diagrams")
    page.assert_clean()


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("- [A](guides/a.md), [its part](guides/a.md#part), [more](../MORE.md#part)", None),
        ("- [A](guides/a.md), [B](guides/b.md)", "guides/b.md"),
        ("- [A](guides/a.md), [its part](guides/a.md#gone)", "gone"),
        ("- [A](guides/a.md), [more](../MORE.md#gone)", "gone"),
        ("No list.", "guides/a.md is not in the navigation"),
    ],
)
def test_the_build_fails_if_a_link_is_broken(tmp_path, text, message):
    (tmp_path / "docs/guides").mkdir(parents=True)
    for name, content in {"docs/README.md": text, "docs/guides/a.md": "", "MORE.md": ""}.items():
        (tmp_path / name).write_text(f"# Title\n\n## Part\n\n{content}\n")
    command = ["target/docs-venv/bin/python", "-m", "docs.tools.site", "--url=http://127.0.0.1/"]
    command += [tmp_path, tmp_path / "out"]
    done = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    assert (done.returncode != 0 and message in done.stdout) if message else done.returncode == 0, done.stdout
