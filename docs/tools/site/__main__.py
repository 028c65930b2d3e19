"""Builds the site of the manual with Zensical. Fails if a link or an anchor is broken."""

import argparse
import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

from .sources import Sources

HERE = Path(__file__).parent
MERMAID = HERE / "node_modules/@mermaid-js/tiny"
SECTIONS = ("tutorial", "guides", "concepts", "reference")


def read_navigation(index: str) -> dict[str, dict[str, str]]:
    """Returns the titles of the pages by path, for each heading of the index that has a list of links."""
    sections = {}
    for section in re.split(r"(?m)^#{2,} ", index)[1:]:
        if links := re.findall(r"(?m)^(?:-|\d+\.) \[(.+?)\]\(([^)#]+)\)", section):
            sections[section.partition("\n")[0]] = {path: title.replace("`", "") for title, path in links}
    return sections


def write_settings(file: Path, url: str, navigation: dict[str, dict[str, str]]) -> None:
    menu = [{name: [{title: path} for path, title in pages.items()]} for name, pages in navigation.items()]
    llms = {"full_output": "llms-full.txt", "sections": {name: list(pages) for name, pages in navigation.items()}}
    added = {"site_url": url, "nav": [{"Home": "README.md"}, *menu], "plugins": ["search", {"llmstxt": llms}]}
    lines = [f"{key}: {json.dumps(value)}\n" for key, value in added.items()]
    file.write_text((HERE / "mkdocs.yml").read_text() + "".join(lines))


def copy_assets(directory: Path) -> None:
    directory.mkdir()
    shutil.copy(HERE / "site.css", directory)
    shutil.copy(MERMAID / "dist/mermaid.tiny.js", directory / "mermaid.js")
    shutil.copy(MERMAID / "LICENSE", directory / "mermaid.LICENSE")


def build(directory: Path) -> int:
    command = [sys.executable, "-m", "zensical", "build", "--clean", "--strict"]
    done = subprocess.run(command, cwd=directory, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    # Zensical colors each letter even without a terminal, and ends its list of broken links with a traceback.
    print(re.sub(r"(?s)\x1b\[[\d;]*m|Traceback .*--strict flag is set\n", "", done.stdout), end="", flush=True)
    return done.returncode


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("repository", type=Path)
    parser.add_argument("output", type=Path, help="directory whose `pages` and `site` are replaced")
    parser.add_argument("--url", required=True, help="address at which the site is published")
    options = parser.parse_args()
    pages = options.output / "pages"
    shutil.rmtree(pages, ignore_errors=True)
    problems = Sources(options.repository.resolve()).copy_to(pages)
    copy_assets(pages / "assets")

    navigation = read_navigation((pages / "README.md").read_text())
    required = {str(page.relative_to(pages)) for name in SECTIONS for page in (pages / name).glob("*.md")}
    for page in sorted(required.difference(*navigation.values())):
        problems.append(f"docs/{page} is not in the navigation: add it to a list in docs/README.md")
    write_settings(options.output / "mkdocs.yml", options.url, navigation)
    status = build(options.output)
    for problem in problems:
        print(f"error: {problem}", file=sys.stderr)
    return 1 if problems else status


if __name__ == "__main__":
    sys.exit(main())
