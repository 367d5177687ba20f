"""How to reach a gateway, from arguments or from the environment variables that the CLI reads."""

import copy
import functools
import os
import ssl
import tempfile
import urllib.request
from pathlib import Path
from typing import IO, Self

import httpx

# Where Debian, Red Hat and macOS keep their CA certificates.
SYSTEM_CA_FILES = ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/cert.pem"]


class Settings:
    def __init__(self, url: str | None, token: str | None, ca_file: str | None, proxy: str | None) -> None:
        self.url = httpx.URL(os.environ.get("WARREN_API", "") if url is None else url)
        if self.url.scheme != "https" or not self.url.host:
            raise ValueError("the gateway's https:// URL is required; pass `url` or set WARREN_API")
        # An empty token must not fall back to the environment, which may hold a more powerful one.
        self._token = os.environ.get("WARREN_TOKEN", "") if token is None else token
        if not self._token:
            raise ValueError("a token is required; pass `token` or set WARREN_TOKEN")
        # Only the CLI can ask a gateway that has a public certificate for the one from its own CA, so trust both.
        self.tls = ssl.create_default_context()
        system_file = os.environ.get("SSL_CERT_FILE") or next(filter(os.path.exists, SYSTEM_CA_FILES), None)
        self._ca_files = [path for path in (ca_file or os.environ.get("WARREN_CA"), system_file) if path]
        for path in self._ca_files:
            self.tls.load_verify_locations(path)
        if proxy is None and not urllib.request.proxy_bypass(self.url.netloc.decode()):
            proxy = urllib.request.getproxies().get("https")
        self.proxy = httpx.URL(proxy if "://" in proxy else f"http://{proxy}") if proxy else None
        if self.proxy and self.proxy.scheme != "http":
            raise ValueError("only http:// proxies are supported; check `proxy` or HTTPS_PROXY")

    @functools.cached_property
    def ca_bundle(self) -> IO[bytes]:
        """A temporary file with all trusted CA certificates. It is deleted along with this object."""
        bundle = tempfile.NamedTemporaryFile(prefix="warren-ca-", suffix=".pem")
        bundle.write(b"\n".join(Path(path).read_bytes() for path in self._ca_files))
        bundle.flush()
        return bundle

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
