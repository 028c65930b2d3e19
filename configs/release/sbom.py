"""Writes the SBOM of each wheel beside it, as NAME.cdx.json, and fails if it is not valid CycloneDX.

maturin lists the Rust crates with cargo-cyclonedx, and puts the result into the wheel. This script adds the npm
packages of the web pages, which the programs embed and Cargo does not know.
"""

import json
import re
import sys
import zipfile
from pathlib import Path
from typing import Any
from urllib.parse import quote

from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator

ROOT = Path(__file__).resolve().parents[2]
SWAGGER_NOTICE = ROOT / "gateway/assets/swagger.NOTICE"
# `make web` writes these. The keys are the directories of the crates.
PAGE_NOTICES = {"gateway": "assets/playground.NOTICE", "mosectl": "assets/console.NOTICE"}


def read_sbom(wheel: Path) -> Any:
    with zipfile.ZipFile(wheel) as files:
        names = [name for name in files.namelist() if name.endswith(".cyclonedx.json")]
        if len(names) != 1:
            sys.exit(f"{wheel} has {len(names)} SBOMs instead of one: build it with `make release`")
        # The references to our crates would otherwise depend on the directory of the build.
        return json.loads(files.read(names[0]).decode().replace(f"path+{ROOT.as_uri()}/", "path+file:"))


def add_pages(sbom: Any) -> None:
    (version,) = re.findall(r"swagger-ui-dist (\d+\.\d+\.\d+)", SWAGGER_NOTICE.read_text())
    add_npm_package(sbom, "gateway", "swagger-ui-dist", version, "Apache-2.0")
    for crate, notice in PAGE_NOTICES.items():
        for package in re.findall(r"^== (\S+) (\S+) \((.+)\)$", (ROOT / crate / notice).read_text(), re.MULTILINE):
            add_npm_package(sbom, crate, *package)


def add_npm_package(sbom: Any, crate: str, name: str, version: str, license_id: str) -> None:
    url = f"pkg:npm/{quote(name)}@{version}"
    if all(component["bom-ref"] != url for component in sbom["components"]):
        component = {"type": "library", "bom-ref": url, "name": name, "version": version, "purl": url}
        sbom["components"].append(component | {"licenses": [{"expression": license_id}]})
    (user,) = (entry for entry in sbom["dependencies"] if entry["ref"].startswith(f"path+file:{crate}#"))
    user["dependsOn"].append(url)


def main() -> None:
    for wheel in map(Path, sys.argv[1:]):
        sbom = read_sbom(wheel)
        add_pages(sbom)
        text = json.dumps(sbom, indent=2) + "\n"
        if error := JsonStrictValidator(SchemaVersion.from_version(sbom["specVersion"])).validate_str(text):
            sys.exit(f"the SBOM of {wheel} is not valid CycloneDX: {error}")
        wheel.with_suffix(".cdx.json").write_text(text)


if __name__ == "__main__":
    main()
