"""Compiles and links for macOS on Linux. README.md explains what this shows."""

import ctypes
import importlib.resources
import os
import re
import shutil
import subprocess
import tomllib
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from kit import ROOT

HERE = Path(__file__).parent
STUBS = ROOT / "target/macos/stubs"
# See requirements/macos.conda.
OLDER_RUST = "--ignore-rust-version"
SYMBOLS = {name: set(text.split()) for name, text in tomllib.loads((HERE / "symbols.toml").read_text()).items()}


def run(*command: str | Path) -> str:
    done = subprocess.run([HERE / "with-toolchain", *command], cwd=ROOT, capture_output=True, text=True)
    if done.returncode:
        pytest.fail(done.stdout + done.stderr, pytrace=False)
    return done.stdout + done.stderr


def write_stubs() -> None:
    """Describes Apple's libraries to the linker, in place of the SDK."""
    # Rust also asks for these, whose functions are in libSystem or not used.
    for name in (*SYMBOLS, "libc", "libm", "libiconv"):
        if name.startswith("lib"):
            stub, library = STUBS / f"{name}.tbd", "/usr/lib/libSystem.B.dylib"
        else:
            stub = STUBS / f"{name}.framework/{name}.tbd"
            library = f"/System/Library/Frameworks/{name}.framework/Versions/A/{name}"
        names = ", ".join(f"_{symbol}" for symbol in SYMBOLS.get(name, ()))
        stub.parent.mkdir(parents=True, exist_ok=True)
        stub.write_text(
            f"--- !tapi-tbd\ntbd-version: 4\ntargets: [ arm64-macos ]\ninstall-name: {library}\n"
            f"exports:\n  - targets: [ arm64-macos ]\n    symbols: [ {names} ]\n...\n"
        )


@pytest.fixture(scope="module")
def extension(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    out = tmp_path_factory.mktemp("wheel")
    # With the features of the tests, both builds share the results of build scripts.
    features = "--features=extension-module,shared-with-tests"
    write_stubs()
    run("maturin", "build", "--profile=dev", features, OLDER_RUST, "--compression-method=stored", "--out", out)
    [wheel] = out.glob("*-cp311-abi3-macosx_11_0_arm64.whl")
    with zipfile.ZipFile(wheel) as archive:
        yield Path(archive.extract("mosec/_native.abi3.so", out))
    shutil.rmtree(out)


def symbols(extension: Path, *options: str) -> set[str]:
    """Returns names as in C, without the underscore that Mach-O adds."""
    return {name.removeprefix("_") for name in run("llvm-nm", "--just-symbol-name", *options, extension).split()}


def test_the_workspace_and_its_tests_compile_without_warnings() -> None:
    packages = os.environ.get("MOSEC_TEST_PACKAGE", "").split()
    scope = [f"--package={package}" for package in packages] or ["--workspace"]
    output = run("cargo", "check", *scope, "--all-targets", "--locked", "--keep-going", "--quiet", OLDER_RUST)
    assert "warning" not in output, output


@pytest.mark.long
def test_the_wheel_has_an_extension_for_apple_silicon(extension: Path) -> None:
    assert "Mach-O arm64" in run("llvm-readobj", "--file-header", extension)
    assert "PyInit__native" in symbols(extension, "--defined-only", "--extern-only")


@pytest.mark.long
def test_the_extension_loads_only_libraries_of_the_system(extension: Path) -> None:
    used = re.findall(r"^\t(\S+)", run("llvm-objdump", "--macho", "--dylibs-used", extension), re.MULTILINE)
    others = [path for path in used if "_native" not in path]
    assert others and all(path.startswith(("/usr/lib/", "/System/Library/Frameworks/")) for path in others), used


@pytest.mark.long
def test_the_extension_is_not_stripped(extension: Path) -> None:
    """The setting in .cargo/config.toml must override that of maturin."""
    assert "sqlite3_open_v2" in symbols(extension, "--defined-only")


@pytest.mark.long
def test_each_undefined_symbol_is_listed_or_part_of_python(extension: Path) -> None:
    """The linker accepts any name in an extension, so a missing function would fail only on a Mac."""
    undefined = symbols(extension, "--undefined-only")
    python = {name for name in undefined if re.match("_?Py", name) and hasattr(ctypes.pythonapi, name)}
    unknown = sorted(undefined.difference(python, *SYMBOLS.values()))
    assert python and "kqueue" in undefined
    assert not unknown, (
        f"check that macOS has these, and add them to tests/environments/macos/symbols.toml: {' '.join(unknown)}"
    )


def test_apple_exports_the_listed_symbols_of_libsystem() -> None:
    exports = importlib.resources.files("ziglang").joinpath("lib/libc/darwin/libSystem.tbd").read_text()
    assert not SYMBOLS["libSystem"] - {name.removeprefix("_") for name in re.findall(r"[\w$]+", exports)}
