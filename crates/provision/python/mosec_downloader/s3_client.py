"""Sends requests to S3 or a compatible store with botocore, and chooses their credentials (ADR 64)."""

import configparser
import contextlib
import functools
import importlib
import os
import ssl
import sys
import threading
from collections.abc import Iterator
from typing import Any, NamedTuple

from mosec_downloader.errors import DownloadError, TemporaryError
from mosec_downloader.retries import Retries
from mosec_downloader.web import origin_of

# The image of the agents has botocore here, so that it replaces no package of the workers.
_IMAGE_PACKAGES = "/usr/local/share/mosec/s3"
_KEYS = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN")
_ENDPOINTS = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL")
_REGIONS = ("AWS_REGION", "AWS_DEFAULT_REGION")
_SET_KEYS = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"


class StatusError(DownloadError):
    """The store has refused a request."""

    def __init__(self, text: str, status: int) -> None:
        super().__init__(text)
        self.status = status


class Login(NamedTuple):
    """Settings that replace those of the host. Without `keys` and `uses_host`, requests are anonymous."""

    #: The remedy if the store denies access.
    advice: str
    uses_host: bool = False
    keys: dict[str, str] | None = None
    endpoint: str | None = None
    region: str | None = None
    profile: str | None = None


def choose_login(stage: dict[str, str], host: dict[str, str], permission: str) -> Login:
    """`stage` and `host`: variables. `permission`: `Permission` of crates/provision/src/model_files/access.rs. Pure."""
    endpoint, region = _first(stage, _ENDPOINTS), _first(stage, _REGIONS)
    if keys := _keys(stage):
        return Login("check the keys of the stage, and that they may list and get it", False, keys, endpoint, region)
    advice = "check the credentials of this host, and that they may list and get it"
    if permission == "everything":
        return Login(advice, True, None, endpoint, region, stage.get("AWS_PROFILE"))
    if endpoint and endpoint.rstrip("/") != (_first(host, _ENDPOINTS) or "").rstrip("/"):
        advice = f"{_SET_KEYS} in `env`, because a node sends its own credentials only to its own endpoint"
    elif permission == "this_url":
        # The region of the stage does not apply either, because it becomes a part of the host name.
        return Login(advice, uses_host=True)
    else:
        advice = f"{_SET_KEYS} in `env`, or ask the operator to add this URL to --s3-credentials-for of the agents"
    return Login(advice, endpoint=endpoint, region=region)


class S3Client(Retries):
    def __init__(self, login: Login, is_interactive: bool) -> None:
        super().__init__(is_interactive)
        self._login, self._advice, self._origin = login, login.advice, "S3"
        self._lock = threading.Lock()
        self._client: Any = None

    def call(self, operation: str, **parameters: object) -> Any:
        """Sends one request."""
        with self._explained():
            with self._lock:
                # This takes a second, and most starts send no request.
                self._client = self._client or self._connect()
            return getattr(self._client, operation)(**parameters)

    def read(self, body: Any) -> Iterator[bytes]:
        with self._explained():
            yield from body.iter_chunks(1 << 18)

    def _connect(self) -> Any:
        botocore, login = _import_botocore(), self._login
        # Some compatible stores send checksums that the library misreads.
        os.environ.setdefault("AWS_RESPONSE_CHECKSUM_VALIDATION", "when_required")
        session = botocore.session.Session(profile=login.profile)
        # Of the two variables, botocore reads only the second one.
        if region := login.region or _first(dict(os.environ), _REGIONS):
            session.set_config_variable("region", region)
        if not (session.get_config_variable("ca_bundle") or os.environ.get("REQUESTS_CA_BUNDLE")):
            # By itself, it ignores SSL_CERT_FILE and the certificates of the system.
            session.set_config_variable("ca_bundle", ssl.get_default_verify_paths().cafile)
        is_signed = login.keys or (login.uses_host and session.get_credentials())
        if login.uses_host and not is_signed:
            self._advice = f"this host has no credentials, so {_SET_KEYS}, or AWS_PROFILE"
        config = botocore.config.Config(
            signature_version=None if is_signed else botocore.UNSIGNED,
            connect_timeout=self.timeout,
            read_timeout=self.timeout,
            retries={"total_max_attempts": 1},
        )
        try:
            client = session.create_client("s3", endpoint_url=login.endpoint, config=config, **login.keys or {})
        except ValueError as error:
            raise DownloadError(f"{error}: check AWS_REGION, and that AWS_ENDPOINT_URL is https://HOST:PORT") from None
        self._origin = origin_of(client.meta.endpoint_url)
        return client

    @contextlib.contextmanager
    def _explained(self) -> Iterator[None]:
        with self._lock:
            botocore = _import_botocore()
        errors, broken = botocore.exceptions, importlib.import_module("urllib3.exceptions").HTTPError
        try:
            yield
        except errors.ClientError as error:
            raise self._explain_status(error.response) from None
        except (errors.ConnectionError, errors.HTTPClientError, errors.IncompleteReadError, broken) as error:
            text = f"the connection to {self._origin} has failed: {error}"
            if "CERTIFICATE_VERIFY_FAILED" in text:
                raise DownloadError(f"{text}: set AWS_CA_BUNDLE of this host to the store's authority") from None
            raise TemporaryError(text) from None
        except botocore.parsers.ResponseParserError:
            raise DownloadError(f"{self._origin} does not respond like S3: check AWS_ENDPOINT_URL") from None
        except errors.BotoCoreError as error:
            raise DownloadError(f"cannot use {self._origin}: {error!s:.500}") from None

    def _explain_status(self, response: dict[str, Any]) -> DownloadError:
        status, details = response["ResponseMetadata"]["HTTPStatusCode"], response.get("Error", {})
        reason = f"{details.get('Code')}: {details.get('Message')}"
        text = f"{self._origin} responds with status {status} and the reason {reason[:300]!r}"
        if status in (408, 429) or (status >= 500 and status != 501):
            return TemporaryError(text)
        advice = self._advice if status in (401, 403) else "check `url`, AWS_ENDPOINT_URL and AWS_REGION"
        return StatusError(f"{text}: {advice}", status)


@functools.cache
def _import_botocore() -> Any:
    sys.path.insert(0, _IMAGE_PACKAGES)
    try:
        importlib.import_module("botocore.session")
        # Earlier versions ignore AWS_ENDPOINT_URL, and would send the requests for another store to AWS.
        if [*map(int, sys.modules["botocore"].__version__.split(".")[:2])] >= [1, 31]:
            return sys.modules["botocore"]
    except ImportError:
        pass
    raise DownloadError(f"S3 needs botocore 1.31 or later: run `{sys.executable} -m pip install -U botocore`")


def _first(variables: dict[str, str], names: tuple[str, ...]) -> str | None:
    return next((variables[name] for name in names if variables.get(name)), None)


def _keys(stage: dict[str, str]) -> dict[str, str]:
    """Returns the keys of a stage as arguments for botocore."""
    keys = {name.lower(): stage[name] for name in _KEYS if stage.get(name)}
    # The content of a secret. botocore must not read it, because such a file can name programs and other files.
    if not keys and (content := stage.get("AWS_SHARED_CREDENTIALS_FILE")):
        file, profile = configparser.RawConfigParser(), stage.get("AWS_PROFILE") or "default"
        with contextlib.suppress(configparser.Error):
            file.read_string(content)
            keys = {name: value for name, value in file.items(profile) if name.upper() in _KEYS and value}
        if not keys:
            raise DownloadError(f"expected keys for the profile {profile!r} in AWS_SHARED_CREDENTIALS_FILE")
    if keys and (missing := [name for name in _KEYS[:2] if name.lower() not in keys]):
        raise DownloadError(f"the keys of the stage are incomplete: set {' and '.join(missing)} too")
    if not all(value.isascii() and value.isprintable() for value in keys.values()):
        raise DownloadError("a key of the stage has line breaks or special characters: set it to only the key")
    return keys
