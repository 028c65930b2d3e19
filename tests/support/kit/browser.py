"""Drives Chromium without a window. Needs Selenium, so `kit` does not import this module."""

import contextlib
import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from selenium.common import StaleElementReferenceException
from selenium.webdriver import Keys
from selenium.webdriver.chrome.options import Options
from selenium.webdriver.chrome.service import Service
from selenium.webdriver.chrome.webdriver import WebDriver
from selenium.webdriver.remote.webelement import WebElement

from .sandbox import ROOT
from .waiting import TIMEOUT, WaitTimeout, wait_until

AXE = ROOT / "web/node_modules/axe-core/axe.min.js"
PROGRAM, DRIVER = shutil.which("chromium"), shutil.which("chromedriver")
IS_INSTALLED = bool(PROGRAM and DRIVER)
NOT_INSTALLED = "chromium and chromedriver are not installed"
FLAGS = [
    "--headless",
    "--disable-gpu",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--hide-scrollbars",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE localhost, EXCLUDE 127.*",
    *(["--no-sandbox"] if os.geteuid() == 0 else []),
]
# Flags for a microphone that beeps, and that pages may use without asking.
MICROPHONE = ("--use-fake-device-for-media-stream", "--use-fake-ui-for-media-stream")
FIND = """
const [selector, text] = arguments;
const texts = (node) => [node.innerText ?? node.textContent, node.ariaLabel ?? ""];
const found = [...document.querySelectorAll(selector)].filter((node) => node.checkVisibility());
return found.find((node) => text && texts(node).some((each) => each.trim() === text))
    ?? found.find((node) => texts(node).some((each) => each.includes(text)));
"""
FIELD = """
const names = (node) => [node.ariaLabel, ...[...node.labels ?? []].map((label) => label.textContent.trim())];
return [...document.querySelectorAll("input, textarea, select")]
    .find((node) => node.checkVisibility() && names(node).includes(arguments[0]));
"""
FINDINGS = """
return axe.run({resultTypes: ["violations"]}).then(({violations}) => violations
    .filter(({impact}) => impact === "serious" || impact === "critical")
    .flatMap(({id, nodes}) => nodes.map((node) => `${id}: ${node.html}: ${node.failureSummary}`)));
"""
OTHER_HOSTS = """
return performance.getEntriesByType("resource").map(({name}) => name)
    .filter((name) => name.startsWith("http") && new URL(name).origin !== location.origin);
"""


@contextlib.contextmanager
def chromium(*flags: str) -> Iterator[WebDriver]:
    """Starts a browser that reaches only loopback addresses."""
    assert PROGRAM and DRIVER, NOT_INSTALLED
    options = Options()
    options.binary_location = PROGRAM
    options.arguments.extend([*FLAGS, *flags])
    options.set_capability("goog:loggingPrefs", {"browser": "SEVERE"})
    with WebDriver(options=options, service=Service(DRIVER)) as driver:
        driver.set_script_timeout(TIMEOUT)
        yield driver


class Page:
    """Uses a page by its visible texts and labels. Each method waits for its element."""

    def __init__(self, driver: WebDriver) -> None:
        self.driver = driver
        self.resize(1280, 800)
        self.set_theme("light")

    def open(self, url: str) -> None:
        """Loads the page, even if only the fragment of its address is new."""
        self.driver.get("about:blank")
        self.driver.get(url)

    def run(self, script: str, *arguments: object) -> Any:
        """Runs the body of a JavaScript function, and awaits its result."""
        return self.driver.execute_script(script, *arguments)

    def find(self, selector: str, text: str = "") -> WebElement:
        """Returns the first visible element with a CSS selector that has the text, or else contains it."""
        return self._wait(f"{selector} with {text!r}", FIND, selector, text)

    def find_all(self, selector: str) -> list[WebElement]:
        """Returns the elements that exist now, without waiting."""
        return self.driver.find_elements("css selector", selector)

    def field(self, label: str) -> WebElement:
        return self._wait(f"the field {label!r}", FIELD, label)

    def click(self, text: str, selector: str = "button:enabled, a, summary") -> None:
        def attempt() -> bool:
            self.find(selector, text).click()
            return True

        wait_until(attempt, f"a click on {text!r}", ignore=(StaleElementReferenceException,))

    def fill(self, label: str, text: str) -> None:
        """Replaces the text of a field, as pasting does."""
        self.field(label).send_keys(Keys.CONTROL, "a", Keys.NULL, Keys.DELETE)
        self.driver.execute_cdp_cmd("Input.insertText", {"text": text})

    def resize(self, width: int, height: int, scale: float = 1) -> None:
        metrics = {"width": width, "height": height, "deviceScaleFactor": scale, "mobile": False}
        self.driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", metrics)

    def set_theme(self, theme: str) -> None:
        """Sets the preference of the system to `light` or `dark`."""
        media = {"prefers-color-scheme": theme, "prefers-reduced-motion": "reduce"}
        features = [{"name": name, "value": value} for name, value in media.items()]
        self.driver.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": features})

    def screenshot(self, path: Path | str) -> None:
        Path(path).write_bytes(self.driver.get_screenshot_as_png())

    def assert_accessible(self) -> None:
        """Checks that axe-core has no serious finding in either theme, and that the page fits its window."""
        if not self.run("return 'axe' in window"):
            self.driver.execute_cdp_cmd("Runtime.evaluate", {"expression": AXE.read_text()})
        for theme in ("dark", "light"):
            self.set_theme(theme)
            findings = self.run(FINDINGS)
            assert not findings, f"in the {theme} theme:\n" + "\n".join(findings)
        excess = self.run("return document.documentElement.scrollWidth - innerWidth")
        assert excess <= 0, f"the page is {excess} pixels wider than its window"

    def assert_clean(self) -> None:
        """Checks that no script has failed or broken the security policy, and that no other host was asked."""
        entries = self.driver.execute("getLog", {"type": "browser"})["value"]
        problems = [entry["message"] for entry in entries if entry.get("source") != "network"] + self.run(OTHER_HOSTS)
        assert not problems, "\n".join(problems)

    def _wait(self, description: str, script: str, *arguments: object) -> WebElement:
        try:
            element: WebElement = wait_until(lambda: self.run(script, *arguments), description, TIMEOUT)
        except WaitTimeout as error:
            error.add_note(f"The page shows:\n{self.run('return document.body.innerText')[:4000]}")
            raise
        return element
