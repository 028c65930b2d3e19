"""A conda channel in a directory."""

import hashlib
import io
import json
import os
import platform
import sys
import tarfile

PLATFORM = "linux-" + platform.machine().replace("x86_64", "64")
MINOR = f"3.{sys.version_info.minor}"


class Channel:
    def __init__(self, directory):
        self.directory = directory
        self._records = {}
        for name in ("noarch", PLATFORM):
            (directory / name).mkdir(parents=True)
            (directory / name / "repodata.json").write_text('{"packages": {}}')

    def add(self, name, version, files, depends=()):
        """Adds a package. `files`: the content of each, or a path for a link."""
        record = {"name": name, "version": version, "build": "h0_0", "build_number": 0, "subdir": PLATFORM}
        record["depends"] = list(depends)
        paths = [{"_path": path, **_describe(content)} for path, content in files.items()]
        info = {"info/index.json": record, "info/paths.json": {"paths": paths, "paths_version": 1}}
        archive = self.directory / PLATFORM / f"{name}-{version}-h0_0.tar.bz2"
        with tarfile.open(archive, "w:bz2") as tar:
            for path, content in (files | {path: json.dumps(value) for path, value in info.items()}).items():
                entry = tarfile.TarInfo(path)
                if isinstance(content, str):
                    entry.size, entry.mode = len(content), 0o755
                    tar.addfile(entry, io.BytesIO(content.encode()))
                else:
                    entry.type, entry.linkname = tarfile.SYMTYPE, str(content)
                    tar.addfile(entry)
        data = archive.read_bytes()
        hashes = {kind: hashlib.new(kind, data).hexdigest() for kind in ("md5", "sha256")}
        self._records[archive.name] = record | hashes | {"size": len(data)}
        archive.with_name("repodata.json").write_text(json.dumps({"packages": self._records}))

    def add_python(self):
        """Adds a package that turns its prefix into a virtual environment of this interpreter."""
        real = self.directory / os.path.realpath(sys.executable)
        files = {"bin/python": real, "pyvenv.cfg": f"home = {real.parent}\ninclude-system-site-packages = false\n"}
        self.add("python", f"{MINOR}.0", files | {f"lib/python{MINOR}/site-packages/README": "packages"})
        self.add("pip", "1", {"share/pip": "The solver adds this package to Python."})

    def url(self, name, version, kind="sha256"):
        """Returns a line for a lock file."""
        archive = f"{name}-{version}-h0_0.tar.bz2"
        return f"{(self.directory / PLATFORM / archive).as_uri()}#{self._records[archive][kind]}"


def _describe(content):
    if not isinstance(content, str):
        return {"path_type": "softlink", "size_in_bytes": 0}
    digest = hashlib.sha256(content.encode()).hexdigest()
    rewritten = {"prefix_placeholder": "/PLACEHOLDER", "file_mode": "text"} if "/PLACEHOLDER" in content else {}
    return {"path_type": "hardlink", "size_in_bytes": len(content), "sha256": digest} | rewritten
