"""Carries out a request of crates/provision/src/model_files/downloader.rs.

Each line of the output is a `Message` there.
"""

import errno
import json
import os
import traceback
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any

from mosec_downloader.errors import DownloadError, SelectionError, WrongHashError
from mosec_downloader.hub import Hub
from mosec_downloader.repository import Repository
from mosec_downloader.s3_client import S3Client, choose_login
from mosec_downloader.s3_objects import S3Objects
from mosec_downloader.snapshot import DiskFullError, Snapshot
from mosec_downloader.source import Model, Source
from mosec_downloader.transfer import RESERVED_BYTES
from mosec_downloader.web_file import WebFile

# Seconds between reports. If the agent has ended, the next one fails and ends this process.
_INTERVAL = 0.25


def main(request: str) -> None:
    try:
        _send(done=_run(json.loads(request)))
    except DiskFullError as error:
        _send(failed={"problem": str(error), "missing_bytes": error.missing_bytes})
    except (DownloadError, OSError) as error:
        _send(failed={"problem": str(error), "has_wrong_hash": isinstance(error, WrongHashError)})
    except Exception:
        traceback.print_exc()
    finally:
        # A normal exit would wait for the other downloads.
        os._exit(0)


def _run(request: dict[str, Any]) -> dict[str, object]:
    """Returns the fields of `Pinned`."""
    source = _create_source(request)
    if not request["target"]:
        try:
            pin, warnings = source.find_pin()
        except SelectionError as error:
            return {"pin": "", "warnings": [], "selection_error": str(error)}
        return {"pin": pin, "warnings": warnings}
    directory, blobs = map(Path, request["target"])
    snapshot = Snapshot(source, directory, blobs)
    result = ThreadPoolExecutor().submit(snapshot.ensure, request["headroom"], request.get("reads_all", False))
    while wait([result], _INTERVAL).not_done:
        _send(progress=snapshot.progress())
    if getattr(result.exception(), "errno", None) in (errno.ENOSPC, errno.EDQUOT):
        raise DiskFullError(blobs.parent, RESERVED_BYTES)
    result.result()
    return {"pin": source.pin, "warnings": snapshot.warnings()}


def _create_source(request: dict[str, Any]) -> Source:
    model, is_interactive = Model(**request["model"]), not request["target"]
    if model.repo:
        return Repository(Hub(request["uses_login"], is_interactive), model)
    if not model.url.startswith("s3://"):
        return WebFile(model, request["owner"], request["variables"])
    login = choose_login(request["variables"], dict(os.environ), request["permission"])
    return S3Objects(S3Client(login, is_interactive), model, request["owner"])


def _send(**message: object) -> None:
    print(json.dumps(message), flush=True)
