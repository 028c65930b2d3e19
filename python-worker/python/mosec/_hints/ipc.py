"""The hint for stages whose codecs do not match."""

import traceback

from mosec.errors import DecodingError, MosecError


def codec_advice(error: BaseException) -> str | None:
    """Returns the remedy if the data of another stage cannot be decoded. Each codec has its own exceptions for this."""
    has_other_cause = not isinstance(error, Exception) or isinstance(error, MosecError | OSError | ImportError)
    if has_other_cause and not isinstance(error, DecodingError):
        return None
    if any(frame.f_code.co_name == "deserialize_ipc" for frame, _ in traceback.walk_tb(error.__traceback__)):
        return "check that `deserialize_ipc` of this stage matches `serialize_ipc` of the stage that sent the data"
    return None
