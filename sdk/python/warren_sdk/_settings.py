"""How to reach a gateway, from arguments or from the environment variables that the CLI reads."""

import copy
import os
import ssl
import urllib.request
from pathlib import Path
from typing import Self

import httpx


class Settings:
    def __init__(self, url: str | None, token: str | None, ca_file: str | None, proxy: str | None) -> None:
        self.url = httpx.URL(os.environ.get("WARREN_API", "") if url is None else url)
        if self.url.scheme != "https" or not self.url.host:
            raise ValueError("the gateway's https:// URL is required; pass `url` or set WARREN_API")
        # An empty token must not fall back to the environment, which may hold a more powerful one.
        self._token = os.environ.get("WARREN_TOKEN", "") if token is None else token
        if not self._token:
            raise ValueError("a token is required; pass `token` or set WARREN_TOKEN")
        self.tls = ssl.create_default_context(cafile=ca_file or os.environ.get("WARREN_CA") or None)
        if proxy is None and not urllib.request.proxy_bypass(self.url.netloc.decode()):
            proxy = urllib.request.getproxies().get("https")
        self.proxy = httpx.URL(proxy if "://" in proxy else f"http://{proxy}") if proxy else None
        if self.proxy and self.proxy.scheme != "http":
            raise ValueError("only http:// proxies are supported; check `proxy` or HTTPS_PROXY")

    def with_token(self, token: str) -> Self:
        other = copy.copy(self)
        other._token = token
        return other

    def authorization(self) -> str:
        """Returns the header's value. A token file is read each time, so that the token can be replaced."""
        token = (Path(self._token[1:]).read_text() if self._token.startswith("@") else self._token).strip()
        # The HTTP library's own error would quote the token.
        if not (token and token.isascii() and token.isprintable()):
            raise ValueError("the token is empty or contains invalid characters")
        return f"Bearer {token}"
