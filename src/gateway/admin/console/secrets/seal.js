// Site keys and sealed secrets, as specified in docs/reference/sealed-secrets.md.

import { concatBytes, derivePublicKey, hpkeSeal } from './hpke.js';
import { t } from '../i18n.js';

// The maximum size of a secret's value.
export const MAX_VALUE_BYTES = 16_384;

const randomKey = () => crypto.getRandomValues(new Uint8Array(32));
/** @param {Uint8Array} bytes */
const toBase64Url = (bytes) =>
  btoa(String.fromCharCode(...bytes)).replaceAll('+', '-').replaceAll('/', '_').replaceAll('=', '');

// Returns why this browser cannot seal secrets, or an empty string if it can.
export async function sealingProblem() {
  if (!crypto.subtle) return t`WebCrypto is unavailable, because this page was not loaded over HTTPS.`;
  const tooOld = t`This browser’s WebCrypto does not support X25519. Update the browser.`;
  return derivePublicKey(randomKey()).then(() => '', () => tooOld);
}

// Returns a new site key. It must never be sent to the gateway.
export const generateSiteKey = () => `wsk_${toBase64Url(randomKey())}`;

// Returns the public key of a site key.
/** @param {string} siteKey */
export async function publicKeyOf(siteKey) {
  const material = await crypto.subtle.importKey('raw', concatBytes(siteKey.trim()), 'HKDF', false, ['deriveBits']);
  const hkdf = { name: 'HKDF', hash: 'SHA-256', salt: concatBytes('warren site key 1'), info: concatBytes('x25519') };
  const privateKey = new Uint8Array(await crypto.subtle.deriveBits(hkdf, material, 256));
  return `wsp_${toBase64Url(await derivePublicKey(privateKey))}`;
}

// Returns the fingerprint of a public site key.
/** @param {string} publicKey */
export async function fingerprintOf(publicKey) {
  const digest = new Uint8Array(await crypto.subtle.digest('SHA-256', decodePublicKey(publicKey)));
  const digits = [...digest.slice(0, 16)].map((byte) => byte.toString(16).padStart(2, '0')).join('');
  return /** @type {string[]} */ (digits.match(/.{4}/g)).join('-');
}

// Encrypts `value`, a string or bytes, and binds it to its group, name and policy. `policy` is JSON text.
// Only tests may pass `fixedKey`, for the test vectors, which have no counter.
/** @param {{publicKey: string, groupId: string, name: string, value: string | Uint8Array, policy: string}} secret
 * @param {ReturnType<typeof randomKey>} [fixedKey] */
export async function seal({ publicKey, groupId, name, value, policy }, fixedKey) {
  const plaintext = concatBytes(value);
  if (!plaintext.length || plaintext.length > MAX_VALUE_BYTES) {
    throw new Error(t`The value must have 1 to ${MAX_VALUE_BYTES} bytes.`);
  }
  const ephemeralKey = fixedKey ?? randomKey();
  const counter = fixedKey ? '' : `.${Date.now()}`;
  const header = `warren-secret-1.${await fingerprintOf(publicKey)}.${toBase64Url(concatBytes(policy))}${counter}`;
  const aad = `${header}.${groupId}/${name}`;
  const recipientKey = decodePublicKey(publicKey);
  const body = await hpkeSeal({ recipientKey, ephemeralKey, info: 'warren secret 1', aad, plaintext });
  return `${header}.${toBase64Url(body)}`;
}

/** @param {string} text */
function decodePublicKey(text) {
  const encoded = /^wsp_([\w-]{43})$/.exec(text)?.[1];
  // The text is not quoted, because it may be the site key itself.
  if (!encoded) throw new Error(t`A public site key is wsp_ followed by 43 characters.`);
  return Uint8Array.from(atob(encoded.replaceAll('-', '+').replaceAll('_', '/')), (char) => char.charCodeAt(0));
}
