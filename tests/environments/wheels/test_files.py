"""Checks the files of a release without running them."""

import io
import subprocess
import sys
import zipfile

import pytest
from elftools.elf.elffile import ELFFile

PAGE_BYTES = {"x86_64": 4096, "aarch64": 65536}
# R_X86_64_TPOFF64 and R_AARCH64_TLS_TPREL64.
STATIC_TLS_RELOCATION = {"x86_64": 18, "aarch64": 1030}


def test_the_checksums_cover_all_files(release):
    checked = subprocess.check_output(["sha256sum", "--check", "SHA256SUMS"], cwd=release, text=True)
    names = {line.removesuffix(": OK") for line in checked.splitlines()}
    assert names == {path.name for path in release.iterdir()} - {"SHA256SUMS"}
    assert sorted(name.rpartition(".")[2] for name in names) == ["gz", "json", "json", "whl", "whl"]


@pytest.mark.parametrize("processor", PAGE_BYTES)
def test_auditwheel_confirms_the_tag(wheels, processor):
    report = subprocess.check_output([sys.executable, "-m", "auditwheel", "show", wheels[processor]], text=True)
    assert f'platform tag: "manylinux_2_17_{processor}"' in " ".join(report.split())


def read_extension(wheel):
    with zipfile.ZipFile(wheel) as files:
        return ELFFile(io.BytesIO(files.read("mosec/_native.abi3.so")))


@pytest.mark.parametrize("processor", PAGE_BYTES)
def test_the_extension_is_aligned_for_the_largest_pages(wheels, processor):
    segments = read_extension(wheels[processor]).iter_segments("PT_LOAD")
    assert min(segment["p_align"] for segment in segments) >= PAGE_BYTES[processor]


@pytest.mark.parametrize("processor", PAGE_BYTES)
def test_the_extension_needs_no_static_thread_local_storage(wheels, processor):
    relocations = read_extension(wheels[processor]).get_section_by_name(".rela.dyn").iter_relocations()
    assert STATIC_TLS_RELOCATION[processor] not in {relocation["r_info_type"] for relocation in relocations}
