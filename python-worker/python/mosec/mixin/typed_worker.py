"""MessagePack requests that are validated against the annotation of `forward`. Needs the package `msgspec`."""

import functools
from typing import Any

from mosec import _old_names
from mosec._requests import constraints
from mosec._requests.validators import PydanticValidator
from mosec._results import plain
from mosec.errors import DecodingError, ValidationError
from mosec.worker import Worker

try:
    import msgspec
except ImportError as error:
    raise ImportError("TypedMsgPackMixin needs the package msgspec: pip install msgspec") from error

_encode = functools.partial(msgspec.msgpack.encode, enc_hook=plain.simplify)


class TypedMsgPackMixin(Worker):
    """Decodes each request to the type of `forward`'s first parameter.

    If the stage batches, the parameter is a `list[T]` and each request is decoded to a `T`.
    """

    resp_mime_type = "application/msgpack"
    req_mime_type = "application/msgpack"

    _decoder: Any = None

    @classmethod
    def _make_decoder(cls, batching: bool) -> Any:
        return msgspec.msgpack.Decoder(constraints.request_type(cls, batching))

    @classmethod
    def _check_request_type(cls, batching: bool) -> None:
        type_ = constraints.request_type(cls, batching, warn=True)
        if PydanticValidator in constraints.validators_for(type_):
            constraints.warn_ignored(cls, type_, "use msgspec.Meta")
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


_old_names.add_to(__name__)
