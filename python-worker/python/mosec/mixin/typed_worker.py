"""MessagePack requests that are validated against the annotation of `forward`. Needs the package `msgspec`."""

import contextlib
from typing import Any

from mosec._requests import constraints
from mosec._requests.validators import PydanticValidator
from mosec._results import plain
from mosec.errors import DecodingError, ValidationError
from mosec.log import internal_logger
from mosec.mixin.optional import require
from mosec.worker import Worker

with contextlib.suppress(ImportError):  # reported when a class uses the mixin
    import msgspec


def _encode(data: Any) -> bytes:
    return msgspec.msgpack.encode(data, enc_hook=plain.simplify)


class TypedMsgPackMixin(Worker):
    """Decodes each request to the type of `forward`'s first parameter.

    If the stage batches, the parameter is a `list[T]` and each request is decoded to a `T`.
    """

    resp_mime_type = "application/msgpack"
    req_mime_type = "application/msgpack"

    _decoder: Any = None

    def __init_subclass__(cls, **arguments: Any) -> None:
        super().__init_subclass__(**arguments)
        require("msgspec", "TypedMsgPackMixin", "msgspec")

    @classmethod
    def _make_decoder(cls, batching: bool) -> Any:
        return msgspec.msgpack.Decoder(constraints.request_type(cls, batching))

    @classmethod
    def _check_request_type(cls, batching: bool) -> None:
        type_ = constraints.request_type(cls, batching, warn=True)
        if PydanticValidator in constraints.validators_for(type_):
            internal_logger().warning("%s ignores the constraints in %r: use msgspec.Meta", cls.__qualname__, type_)
        cls._make_decoder(batching)

    def deserialize(self, data: bytes) -> Any:
        if self._decoder is None:
            self._decoder = self._make_decoder(self.max_batch_size > 1)
        try:
            return self._decoder.decode(data)
        except msgspec.ValidationError as error:  # before DecodeError, which is its base class
            raise ValidationError(error) from error
        except msgspec.DecodeError as error:
            raise DecodingError(error) from error

    def serialize(self, data: Any) -> bytes:
        return plain.encode_binary(_encode, data, (msgspec.Raw, msgspec.msgpack.Ext))
