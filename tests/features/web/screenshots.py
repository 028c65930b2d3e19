"""Takes the screenshots of the pages in docs/img. Each file `pictures_NAME.py` has a function `take(page, save)`."""

import argparse
import importlib
from pathlib import Path

from kit import ROOT
from kit.browser import Page, chromium

NAMES = sorted(file.stem.removeprefix("pictures_") for file in Path(__file__).parent.glob("pictures_*.py"))


def take(name: str, directory: Path) -> None:
    with chromium() as driver:
        page = Page(driver)

        def save(picture: str) -> None:
            page.run("document.activeElement.blur()")
            page.screenshot(directory / f"{picture}.png")
            print(directory / f"{picture}.png", flush=True)

        importlib.import_module(f"pictures_{name}").take(page, save)
        page.assert_clean()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=NAMES, help="take only the pictures of this page")
    parser.add_argument("--out", type=Path, default=ROOT / "docs/img", help="directory for the pictures")
    options = parser.parse_args()
    for name in [options.only] if options.only else NAMES:
        take(name, options.out)
