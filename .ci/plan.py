"""The steps of `.ci/run`. A step starts when those in `after` have ended and its share of the machine is free."""

import argparse
import sys
from dataclasses import replace
from pathlib import Path

from runner import CANNOT_RUN, Step, run

MAKE = "make --keep-going"
FETCH_ADVISORIES = "target/tools-venv/bin/cargo-deny --log-level off fetch db"

# Only `--all` runs these. They test the product in or beside other software, and would take a slow machine with two
# cores past 90 minutes.
EXTRA_STEPS = {
    *("install-docker-full", "test-compose", "test-containers", "install-kubernetes", "test-kubernetes"),
    *("test-portable", "test-recipes", "test-clients", "test-web", "test-hosts", "check-macos"),
}
# `--all` omits these, because their full forms include them.
SHORT_STEPS = {"test-compose-short", "test-hosts-short", "test-web-short"}


def suite(name: str, *after: str, share: int = 40) -> Step:
    """Returns the step for a test target. By default, two run at a time, because most tests wait."""
    return Step(name, f"{MAKE} {name}", ("test", *after), share)


STEPS = [
    Step("restore", ".ci/cache restore"),
    Step("packages", ".ci/packages"),
    Step("environments", "make .venv/.test target/tools-venv/.installed", ("packages",)),
    Step("check-dependencies", f"{MAKE} check-dependencies", ("environments",)),
    Step(
        "check-advisories",
        f"make target/tools-venv/.installed && {{ {FETCH_ADVISORIES} || exit {CANNOT_RUN}; }} && make check-advisories",
        ("check-dependencies",),
    ),
    # Downloads proceed while Cargo compiles.
    Step(
        "downloads",
        f"{MAKE} target/{{{{docs,models,recipes,reference}}-venv,{{linters,python}}-env}}/.installed",
        ("environments",),
    ),
    Step(
        "install-clients",
        f"{MAKE} target/{{clients-venv,tensors-venv,llama-env,seaweedfs-env}}/.installed target/triton-venv/.complete",
        ("downloads",),
    ),
    Step(
        "install-prometheus",
        "make .venv/.test && .venv/bin/python tests/features/observability/promtool.py",
        ("downloads",),
    ),
    Step("install-npm", f"{MAKE} {{web,docs/tools/site}}/node_modules/.installed", ("packages",)),
    Step("install-docker", ".ci/docker --short", ("packages",)),
    Step("install-docker-full", ".ci/docker", ("install-docker",)),
    Step("install-kubernetes", ".ci/kubernetes --install", ("install-docker-full", "downloads")),
    Step("compile", "cargo nextest run --workspace --no-run && make programs", ("restore", "packages")),
    Step("build", "make wheel-dev", ("compile", "environments", "install-npm")),
    # These only compute, so they would take time from the clusters of a suite.
    *(
        Step(name, f"{MAKE} {name}", ("build",), 50)
        for name in ("check-rust", "old-wheels", "test-loom", "check-python", "check-web")
    ),
    # These crates have all system calls. No other step uses this build or its tools, which take gigabytes.
    Step(
        "check-macos",
        "trap 'rm -rf target/macos target/macos-env target/release-venv' EXIT; "
        "make check-macos PACKAGE='mosec-os mosec-shm-ring'",
        ("build", "install-clients", "install-kubernetes"),
        share=50,
    ),
    Step("test", f"{MAKE} test", ("build", "install-clients", "install-kubernetes", "install-prometheus"), share=100),
    # Each of these runs dozens of processes, whose timeouts leave no room for another suite. Compose takes port 8000.
    Step("test-compose", ".ci/docker && make test-compose", ("test",), share=100),
    Step("test-compose-short", ".ci/docker --short && make test-compose-short", ("test", "install-docker"), share=100),
    Step("test-containers", ".ci/docker --short && make test-containers", ("test", "install-docker"), share=100),
    suite("test-compat", share=100),
    suite("test-python-slow", share=100),
    suite("test-cluster", share=100),
    suite("test-portable", share=100),
    suite("test-jobs", share=100),
    suite("test-links", share=100),
    # The models of the tutorial leave room only for a suite that mostly waits.
    suite("test-docs", share=80),
    # Its nodes unpack gigabytes, which would delay the logs of other clusters.
    suite("test-recipes", share=100),
    # Short suites come last. Those that mostly wait fit beside two others.
    Step("test-kubernetes", ".ci/kubernetes", ("test",), share=40),
    suite("test-hosts"),
    suite("test-hosts-short"),
    suite("test-releases", "old-wheels"),
    # Both steps install the wheel in the same environment.
    suite("test-models", "test-docs"),
    suite("test-generation"),
    suite("test-observability", share=20),
    suite("test-web", "check-web", "test-docs", share=20),
    suite("test-web-short", "check-web", "test-docs", share=20),
    suite("test-calls"),
    suite("test-examples"),
    suite("test-clients", "test-web", share=20),
    suite("test-behavior", "test-docs", "test-clients", share=20),
    suite("test-install", "test-behavior", share=20),
    # It writes gigabytes, which would delay the logs of the clusters in other steps.
    Step(
        "save",
        ".ci/cache save || echo '== the next run has no cache'",
        ("test-releases", "check-rust", "test-loom"),
        share=100,
    ),
    Step("test-timing", f"{MAKE} test-timing", ("save",), share=100),
]


def selected_steps(with_extra: bool) -> list[Step]:
    return [step for step in STEPS if step.name not in (SHORT_STEPS if with_extra else EXTRA_STEPS)]


def main() -> int:
    steps = {step.name: step for step in STEPS}
    listing = f"The steps are {', '.join(steps)}."
    parser = argparse.ArgumentParser(prog=".ci/run", epilog=listing)
    parser.add_argument("names", metavar="STEP", nargs="*", help="run only these steps, one after the other")
    parser.add_argument("--all", action="store_true", help=f"also run {', '.join(sorted(EXTRA_STEPS))}")
    options = parser.parse_args()
    names = options.names
    if unknown := [name for name in names if name not in steps]:
        parser.error(f"there is no step {unknown[0]!r}. {listing}")
    allowed_skips, logs = Path("tests/support/skips/allowed.txt"), Path("target/ci")
    if names:
        return run([replace(steps[name], after=(), share=100) for name in names], None, allowed_skips)
    if not options.all:
        print(f"==== omitted without --all: {', '.join(sorted(EXTRA_STEPS))}")
    logs.mkdir(parents=True, exist_ok=True)
    return run(selected_steps(options.all), logs, allowed_skips)


if __name__ == "__main__":
    sys.exit(main())
