"""MessagePack requests and responses. Needs the package `msgpack`."""

from typing import Any

from mosec._results import plain
from mosec.errors import DecodingError, EncodingError

try:
    import msgpack
except ImportError as error:
    raise ImportError("MsgpackMixin needs the package msgpack: pip install msgpack") from error


def _pack(data: Any) -> bytes:
    return msgpack.packb(data, default=_simplify)


def _simplify(value: Any) -> Any:
    # `msgpack` calls its hook only once for a value, but the result may need it again, such as the value of an enum.
    return plain.convert(value, plain.BINARY)


class MsgpackMixin:
    """Decodes requests from MessagePack and encodes responses. Arrays are decoded as tuples."""

    resp_mime_type = "application/msgpack"
    req_mime_type = "application/msgpack"

    def deserialize(self, data: bytes) -> Any:
        try:
            return msgpack.unpackb(data, use_list=False)
        except Exception as error:
            raise DecodingError(error) from error

    def serialize(self, data: Any) -> bytes:
        try:
            return plain.encode_binary(_pack, data, (msgpack.ExtType, msgpack.Timestamp))
        except Exception as error:
            raise EncodingError from error
