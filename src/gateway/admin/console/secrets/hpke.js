// HPKE's single-shot Seal (RFC 9180, section 6.1) on WebCrypto, for one suite in base mode:
// DHKEM(X25519, HKDF-SHA256), HKDF-SHA256 and AES-256-GCM.

/** @typedef {Uint8Array<ArrayBuffer>} Bytes */
/** @typedef {string | number[] | Uint8Array} BytesLike */

const X25519 = { name: 'X25519' };
const HASH_BYTES = 32;
const NONCE_BYTES = 12;
const MODE_BASE = 0;
// The PKCS #8 encoding of an X25519 private key, up to the key's bytes (RFC 8410, section 7).
const PKCS8_PREFIX = [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x6e, 4, 0x22, 4, 0x20];
// RFC 7748, section 4.1.
const BASE_POINT = Uint8Array.from({ length: 32 }, (_, index) => (index ? 0 : 9));

// Joins byte arrays and strings, which are encoded as UTF-8.
/** @param {...BytesLike} parts */
export function concatBytes(...parts) {
  const encoder = new TextEncoder();
  return Uint8Array.from(parts.flatMap((part) => [...(typeof part === 'string' ? encoder.encode(part) : part)]));
}

const KEM_SUITE = concatBytes('KEM', [0, 0x20]);
const HPKE_SUITE = concatBytes('HPKE', [0, 0x20, 0, 1, 0, 2]);

// Returns the public key for an X25519 private key. Both have 32 bytes.
/** @param {Bytes} privateKey */
export const derivePublicKey = (privateKey) => x25519(privateKey, BASE_POINT);

// Returns the encapsulated key followed by the ciphertext. `ephemeralKey` is 32 random bytes that are used only once.
/** @param {{recipientKey: Bytes, ephemeralKey: Bytes, info: BytesLike, aad: BytesLike, plaintext: Bytes}} options */
export async function hpkeSeal({ recipientKey, ephemeralKey, info, aad, plaintext }) {
  // Encap, section 4.1.
  const encapsulated = await derivePublicKey(ephemeralKey);
  const kemKey = await extract(KEM_SUITE, [], 'eae_prk', await x25519(ephemeralKey, recipientKey));
  const shared = await expand(KEM_SUITE, kemKey, 'shared_secret', concatBytes(encapsulated, recipientKey));
  // KeySchedule, section 5.1.
  const pskHash = await extract(HPKE_SUITE, [], 'psk_id_hash', []);
  const context = concatBytes([MODE_BASE], pskHash, await extract(HPKE_SUITE, [], 'info_hash', info));
  const secret = await extract(HPKE_SUITE, shared, 'secret', []);
  const keyBytes = await expand(HPKE_SUITE, secret, 'key', context);
  const iv = await expand(HPKE_SUITE, secret, 'base_nonce', context, NONCE_BYTES);
  const key = await crypto.subtle.importKey('raw', keyBytes, 'AES-GCM', false, ['encrypt']);
  const cipher = { name: 'AES-GCM', iv, additionalData: concatBytes(aad) };
  return concatBytes(encapsulated, new Uint8Array(await crypto.subtle.encrypt(cipher, key, plaintext)));
}

// WebCrypto fails if the result is all zeros, as section 7.1.4 requires.
/** @param {Bytes} scalar @param {Bytes} point */
async function x25519(scalar, point) {
  const own = await crypto.subtle.importKey('pkcs8', concatBytes(PKCS8_PREFIX, scalar), X25519, false, ['deriveBits']);
  const other = await crypto.subtle.importKey('raw', point, X25519, true, []);
  return new Uint8Array(await crypto.subtle.deriveBits({ ...X25519, public: other }, own, 256));
}

// LabeledExtract, section 4. WebCrypto rejects an empty HMAC key, which is equivalent to one of zeros.
/** @param {Bytes} suite @param {Bytes | []} salt @param {string} label @param {BytesLike} material */
function extract(suite, salt, label, material) {
  return hmac(salt.length ? /** @type {Bytes} */ (salt) : new Uint8Array(HASH_BYTES),
    concatBytes('HPKE-v1', suite, label, material));
}

// LabeledExpand, section 4, for at most one block of output.
/** @param {Bytes} suite @param {Bytes} key @param {string} label @param {BytesLike} info */
async function expand(suite, key, label, info, length = HASH_BYTES) {
  return (await hmac(key, concatBytes([0, length], 'HPKE-v1', suite, label, info, [1]))).slice(0, length);
}

/** @param {Bytes} keyBytes @param {Bytes} data */
async function hmac(keyBytes, data) {
  const key = await crypto.subtle.importKey('raw', keyBytes, { name: 'HMAC', hash: 'SHA-256' }, false, ['sign']);
  return new Uint8Array(await crypto.subtle.sign('HMAC', key, data));
}
