"""A real registry with a password, and small images that consist of BusyBox and the scripts in `image`."""

import base64
import functools
import gzip
import hashlib
import io
import json
import platform
import shutil
import tarfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Self

from kit import Response, Sandbox, fetch, free_address
from kit.postgres import find_program

HERE = Path(__file__).parent
PASSWORD = "made-up:pass word"
CREDENTIALS = f"deployer:{PASSWORD}"
TOKEN = base64.b64encode(CREDENTIALS.encode()).decode()
# From `htpasswd -Bbn -C4`.
HASHED_CREDENTIALS = "deployer:$2y$04$F9RUaq9WO4V5vM47fDsf.exjZdTY8Rc18hADS/5ZzmC0DfDCX5FXK"
ARCHITECTURE = {"x86_64": "amd64", "aarch64": "arm64"}.get(platform.machine())
OTHER_ARCHITECTURE = "s390x"
PORT = 8080
OCI = "application/vnd.oci.image"


class Registry(Sandbox):
    """Runs during the `with` block. Images are uploaded directly, so that no runtime has them before a pull."""

    def __enter__(self) -> Self:
        self.address = free_address()
        #: A variable of all images, by which their processes can be found without a runtime.
        self.mark = f"IMAGE_OF={self.directory.name}"
        #: A `DOCKER_CONFIG` with the credentials, as after `docker login`.
        self.login = self.directory / "login"
        self.login.mkdir()
        (self.login / "config.json").write_text(json.dumps({"auths": {self.address: {"auth": TOKEN}}}))
        (self.directory / "passwords").write_text(HASHED_CREDENTIALS)
        settings = {
            "version": "0.1",
            "log": {"level": "error", "accesslog": {"disabled": True}},
            "storage": {"filesystem": {"rootdirectory": f"{self.directory}/data"}},
            "http": {"addr": self.address},
            "auth": {"htpasswd": {"realm": "tests", "path": f"{self.directory}/passwords"}},
        }
        (self.directory / "settings.yaml").write_text(json.dumps(settings))
        self.start()
        return self

    def start(self) -> None:
        self.spawn("registry", program(), "serve", "settings.yaml")
        self.wait_until(lambda: fetch(f"{self.address}/v2/").status == 401, "the registry", ignore=(OSError,))

    def push(self, name: str, version: str, **options: Any) -> str:
        """Uploads an image that responds with `version` as `REPOSITORY:TAG`, and returns its full name."""
        repository, tag = name.split(":")
        self._put_manifest(repository, tag, self._image(repository, version, **options))
        return f"{self.address}/{name}"

    def push_list(self, name: str, version: str, *architectures: str | None) -> str:
        """Same as `push`, with an image for each processor."""
        repository, tag = name.split(":")
        entries = [
            self._put_manifest(repository, f"{tag}-{each}", self._image(repository, version, architecture=each))
            | {"platform": {"os": "linux", "architecture": each}}
            for each in architectures
        ]
        index = {"schemaVersion": 2, "mediaType": f"{OCI}.index.v1+json", "manifests": entries}
        self._put_manifest(repository, tag, index)
        return f"{self.address}/{name}"

    def digest(self, image: str) -> str:
        repository, tag = image.removeprefix(f"{self.address}/").split(":")
        accepted = {"Accept": f"{OCI}.index.v1+json, {OCI}.manifest.v1+json"}
        return self._request("HEAD", f"/v2/{repository}/manifests/{tag}", None, accepted).headers[
            "docker-content-digest"
        ]

    def _image(
        self,
        repository: str,
        version: str,
        architecture: str | None = ARCHITECTURE,
        ports: Sequence[int] = (PORT,),
        **settings: object,
    ) -> dict[str, Any]:
        layers = [_base_layer(), _layer({"www/index.html": version.encode()})]
        defaults = {
            "Entrypoint": ["/app"],
            "Env": ["PATH=/bin", self.mark],
            "ExposedPorts": {f"{port}/tcp": {} for port in ports},
            # Neither root nor the user of the agent, like many published images.
            "User": "4321",
        }
        config = {
            "os": "linux",
            "architecture": architecture,
            "config": defaults | settings,
            "rootfs": {"type": "layers", "diff_ids": [_digest(layer) for layer in layers]},
        }
        return {
            "schemaVersion": 2,
            "mediaType": f"{OCI}.manifest.v1+json",
            "config": self._put_blob(repository, "config.v1+json", json.dumps(config).encode()),
            "layers": [self._put_blob(repository, "layer.v1.tar+gzip", _compress(layer)) for layer in layers],
        }

    def _put_blob(self, repository: str, kind: str, data: bytes) -> dict[str, object]:
        location = self._request("POST", f"/v2/{repository}/blobs/uploads/", b"").headers["location"]
        self._request("PUT", f"{location.partition(self.address)[2]}&digest={_digest(data)}", data)
        return {"mediaType": f"{OCI}.{kind}", "digest": _digest(data), "size": len(data)}

    def _put_manifest(self, repository: str, tag: str, manifest: Mapping[str, Any]) -> dict[str, object]:
        data, kind = json.dumps(manifest).encode(), manifest["mediaType"]
        self._request("PUT", f"/v2/{repository}/manifests/{tag}", data, {"Content-Type": kind})
        return {"mediaType": kind, "digest": _digest(data), "size": len(data)}

    def _request(self, method: str, path: str, body: bytes | None, headers: Mapping[str, str] = {}) -> Response:
        response = fetch(self.address + path, body, {"Authorization": f"Basic {TOKEN}", **headers}, method)
        assert response.status < 300, response
        return response


@functools.cache
def program() -> Path:
    return find_program("docker-registry", "docker-registry")


@functools.cache
def _base_layer() -> bytes:
    busybox = Path(shutil.which("busybox") or "/bin/busybox").read_bytes()
    assert b"/ld-linux" not in busybox, "BusyBox needs shared libraries: install busybox-static"
    files = {"bin/busybox": busybox, "www/health": b"ok", "www/cgi-bin/echo": (HERE / "image/echo").read_bytes()}
    links = {f"bin/{name}": "busybox" for name in ("sh", "cat", "dd", "head", "httpd")}
    return _layer({**files, **links, "app": (HERE / "image/app").read_bytes()})


def _layer(files: Mapping[str, bytes | str]) -> bytes:
    """Returns an archive. A value of the type `str` is the target of a link."""
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as layer:
        for directory in sorted({str(parent) for name in files for parent in Path(name).parents} - {"."}):
            entry = tarfile.TarInfo(directory)
            entry.type, entry.mode = tarfile.DIRTYPE, 0o755
            layer.addfile(entry)
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.mode = 0o755
            if isinstance(content, str):
                entry.type, entry.linkname = tarfile.SYMTYPE, content
                layer.addfile(entry)
            else:
                entry.size = len(content)
                layer.addfile(entry, io.BytesIO(content))
    return archive.getvalue()


@functools.cache
def _compress(layer: bytes) -> bytes:
    return gzip.compress(layer, compresslevel=1, mtime=0)


def _digest(data: bytes) -> str:
    return f"sha256:{hashlib.sha256(data).hexdigest()}"
