"""Selects the proxy for a URL. Unlike `urllib`, it knows `ALL_PROXY`, and patterns and networks in `NO_PROXY`."""

import contextlib
import ipaddress
from typing import NamedTuple
from urllib.parse import SplitResult, urlsplit
from urllib.request import getproxies

from mosec_downloader.errors import DownloadError

_PORTS = {"http": 80, "https": 443, "socks": 1080, "socks5": 1080, "socks5h": 1080}


class Proxy(NamedTuple):
    variable: str
    scheme: str
    address: tuple[str, int]
    #: `USER:PASSWORD` as in the URL, or empty.
    login: str


def find_proxy(url: SplitResult) -> Proxy | None:
    values = getproxies()
    key = url.scheme if url.scheme in values else "all"
    if key not in values or any(_exempts(entry.strip(), url) for entry in values.get("no", "").lower().split(",")):
        return None
    variable = f"{key.upper()}_PROXY"
    scheme, _, rest = values[key].strip().rpartition("://")
    login, _, host = rest.rpartition("@")
    with contextlib.suppress(ValueError):
        proxy = urlsplit(f"{scheme or 'http'}://{host}")
        if proxy.scheme in _PORTS and proxy.hostname:
            return Proxy(variable, proxy.scheme, address_of(proxy), login)
    # The value may contain a password.
    raise DownloadError(f"expected {variable} to be http://HOST:PORT, https://HOST:PORT or socks5://HOST:PORT")


def address_of(url: SplitResult) -> tuple[str, int]:
    return url.hostname or "", url.port or _PORTS.get(url.scheme, 0)


def _exempts(entry: str, url: SplitResult) -> bool:
    """Returns whether an entry of `NO_PROXY` matches."""
    host, port = address_of(url)
    with contextlib.suppress(ValueError):
        return ipaddress.ip_address(host) in ipaddress.ip_network(entry, strict=False)
    with contextlib.suppress(ValueError):
        rule = urlsplit(entry if "://" in entry else f"all://{entry}")
        if rule.hostname and rule.scheme in ("all", url.scheme) and rule.port in (None, port):
            return rule.hostname == "*" or f".{host}".endswith("." + rule.hostname.lstrip("*."))
    return False
