"""Site keys and sealed secrets, as specified in docs/reference/sealed-secrets.md."""

import base64
import hashlib
import json
import re
import secrets
import time
from typing import Literal, NotRequired, Self, TypedDict

from pyhpke import AEADId, CipherSuite, KDFId, KEMId, KEMKeyPair

SUITE = CipherSuite.new(KEMId.DHKEM_X25519_HKDF_SHA256, KDFId.HKDF_SHA256, AEADId.AES256_GCM)
MAX_VALUE_BYTES = 16384

Policy = TypedDict(
    "Policy",
    {
        "for": list[str],
        "use": list[str],
        "virtual_hosts": NotRequired[list[str]],
        "token_url": NotRequired[str],
        "min_tls": NotRequired[Literal["none", "require", "verify"]],
        "server_ca": NotRequired[str],
        "server_pin": NotRequired[list[str]],
        "allow_weak_auth": NotRequired[bool],
        "max_failed_logins": NotRequired[int],
        "no_lockout": NotRequired[bool],
    },
)
"""Where and how agents may use a secret, such as `{"for": ["db.corp:5432"], "use": ["database"]}`."""


class SiteKey:
    """The key with which a group's agents decrypt secrets. It must never reach the gateway."""

    def __init__(self, text: str) -> None:
        self.text = text.strip()
        """The key itself, for the agents. Do not store it: sealing needs only `public_key`."""
        if len(self.text.encode()) < 32 or self.text.startswith("wsp_"):
            raise ValueError("a site key has at least 32 bytes and does not start with `wsp_`")
        private = SUITE.kdf.expand(SUITE.kdf.extract(b"warren site key 1", self.text.encode()), b"x25519", 32)
        public = SUITE.kem.deserialize_private_key(private).raw.public_key()
        self.public_key = "wsp_" + encode(public.public_bytes_raw())

    @classmethod
    def generate(cls) -> Self:
        return cls("wsk_" + encode(secrets.token_bytes(32)))

    def __repr__(self) -> str:
        return f"SiteKey(public_key={self.public_key!r})"


def fingerprint(public_key: str) -> str:
    """Returns the fingerprint of a public site key, as `warren site-key show` prints it."""
    return hashlib.sha256(decode_public_key(public_key)).digest()[:16].hex("-", 2)


def seal(public_key: str, group_id: str, name: str, value: str | bytes, policy: Policy) -> str:
    """Encrypts a value of 1 to 16,384 bytes, and binds it to its group, name and policy."""
    return seal_json(public_key, group_id, name, value, json.dumps(policy, separators=(",", ":")))


def seal_json(
    public_key: str, group_id: str, name: str, value: str | bytes, policy: str, ephemeral: KEMKeyPair | None = None
) -> str:
    """Like `seal`, with the inputs that the test vectors fix."""
    plaintext = value.encode() if isinstance(value, str) else value
    if not 1 <= len(plaintext) <= MAX_VALUE_BYTES:
        raise ValueError(f"a secret must have 1 to {MAX_VALUE_BYTES} bytes")
    if not json.loads(policy).get("for"):
        raise ValueError("a secret's policy must list at least one server in `for`")
    header = f"warren-secret-1.{fingerprint(public_key)}.{encode(policy.encode())}"
    if ephemeral is None:  # The test vectors have no counter.
        header += f".{time.time_ns() // 1_000_000}"
    recipient = SUITE.kem.deserialize_public_key(decode_public_key(public_key))
    encapsulated, sender = SUITE.create_sender_context(recipient, info=b"warren secret 1", eks=ephemeral)
    return f"{header}.{encode(encapsulated + sender.seal(plaintext, aad=f'{header}.{group_id}/{name}'.encode()))}"


def decode_public_key(text: str) -> bytes:
    # The text is not quoted, because it may be the site key itself.
    if not (match := re.fullmatch(r"wsp_([A-Za-z0-9_-]{43})", text.strip())):
        raise ValueError("invalid public site key; expected `wsp_` followed by 43 characters")
    return base64.urlsafe_b64decode(match[1] + "=")


def encode(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")
