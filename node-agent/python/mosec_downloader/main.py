"""Carries out a request of node-agent/src/model_files/downloader.rs. Each line of the output is a `Message` there."""

import errno
import json
import os
import traceback
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any

from mosec_downloader.errors import DownloadError, SelectionError
from mosec_downloader.hub import Hub
from mosec_downloader.listing import Model, find_commit, list_files
from mosec_downloader.snapshot import DiskFullError, Snapshot
from mosec_downloader.transfer import RESERVED_BYTES

# Seconds between reports. If the agent has ended, the next one fails and ends this process.
_INTERVAL = 0.25


def main(request: str) -> None:
    try:
        _send(done=_run(json.loads(request)))
    except DiskFullError as error:
        _send(failed={"problem": str(error), "missing_bytes": error.missing_bytes})
    except (DownloadError, OSError) as error:
        _send(failed={"problem": str(error)})
    except Exception:
        traceback.print_exc()
    finally:
        # A normal exit would wait for the other downloads.
        os._exit(0)


def _run(request: dict[str, Any]) -> dict[str, object]:
    """Returns the fields of `Pinned`."""
    hub, model = Hub(request["uses_login"], is_interactive=not request["target"]), Model(**request["model"])
    if not request["target"]:
        return _pin(hub, model)
    directory, blobs = map(Path, request["target"])
    snapshot = Snapshot(hub, model, directory, blobs)
    result = ThreadPoolExecutor().submit(snapshot.ensure, request["headroom"])
    while wait([result], _INTERVAL).not_done:
        _send(progress=snapshot.progress())
    if getattr(result.exception(), "errno", None) in (errno.ENOSPC, errno.EDQUOT):
        raise DiskFullError(blobs.parent, RESERVED_BYTES)
    result.result()
    return {"commit": model.commit, "warnings": snapshot.warnings()}


def _pin(hub: Hub, model: Model) -> dict[str, object]:
    model = model._replace(commit=model.commit or find_commit(hub, model))
    warnings: list[str] = []
    if model.include or model.exclude:
        try:
            warnings = list_files(hub, model)[1]
        except SelectionError as error:
            return {"commit": model.commit, "warnings": [], "selection_error": str(error)}
        except DownloadError:
            pass  # the nodes report other errors, because they may have another token
    return {"commit": model.commit, "warnings": warnings}


def _send(**message: object) -> None:
    print(json.dumps(message), flush=True)
