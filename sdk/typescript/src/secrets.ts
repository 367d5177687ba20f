// Site keys and sealed secrets, as specified in docs/reference/sealed-secrets.md.

import { createHash, createPrivateKey, createPublicKey, hkdfSync, randomBytes } from 'node:crypto';
import { Aes256Gcm, CipherSuite, DhkemX25519HkdfSha256, HkdfSha256 } from '@hpke/core';

const SUITE = new CipherSuite({ kem: new DhkemX25519HkdfSha256(), kdf: new HkdfSha256(), aead: new Aes256Gcm() });
const MAX_VALUE_BYTES = 16_384;
/** The PKCS #8 encoding of an X25519 private key, up to the key's bytes (RFC 8410, section 7). */
const PKCS8_PREFIX = Buffer.from('302e020100300506032b656e04220420', 'hex');

/** Where and how agents may use a secret, such as `{ for: ['db.corp:5432'], use: ['database'] }`. */
export interface Policy {
  for: string[];
  use: ('database' | 'authorization' | `header:${string}` | 'oauth-client' | 'client-certificate' | 'ca-bundle')[];
  virtual_hosts?: string[];
  token_url?: string;
  min_tls?: 'none' | 'require' | 'verify';
  server_ca?: string;
  server_pin?: string[];
  allow_weak_auth?: boolean;
  max_failed_logins?: number;
  no_lockout?: boolean;
}

/** The key with which a group's agents decrypt secrets. It must never reach the gateway. */
export class SiteKey {
  readonly #text: string;
  readonly publicKey: string;

  constructor(text: string) {
    this.#text = text.trim();
    if (Buffer.byteLength(this.#text) < 32 || this.#text.startsWith('wsp_')) {
      throw new TypeError('a site key has at least 32 bytes and does not start with `wsp_`');
    }
    this.publicKey = `wsp_${x25519PublicKey(Buffer.from(hkdfSync('sha256', this.#text, 'warren site key 1', 'x25519', 32)))}`;
  }

  static generate(): SiteKey {
    return new SiteKey(`wsk_${randomBytes(32).toString('base64url')}`);
  }

  /** The key itself, for the agents. Do not store it: sealing needs only `publicKey`. */
  get text(): string {
    return this.#text;
  }
}

/** Returns the fingerprint of a public site key, as `warren site-key show` prints it. */
export function fingerprint(publicKey: string): string {
  const digest = createHash('sha256').update(decodePublicKey(publicKey)).digest('hex');
  return digest.slice(0, 32).replace(/.{4}(?!$)/g, '$&-');
}

interface Plaintext {
  publicKey: string;
  groupId: string;
  name: string;
  value: string | Uint8Array;
}

/** Encrypts a value of 1 to 16,384 bytes, and binds it to its group, name and policy. */
export function seal(secret: Plaintext & { policy: Policy }): Promise<string> {
  return sealJson(secret, JSON.stringify(secret.policy));
}

/** Like `seal`, with the inputs that the test vectors fix. */
export async function sealJson({ publicKey, groupId, name, value }: Plaintext, policy: string, ephemeral?: Buffer): Promise<string> {
  const plaintext = Buffer.from(value);
  if (plaintext.length < 1 || plaintext.length > MAX_VALUE_BYTES) throw new TypeError(`a secret must have 1 to ${MAX_VALUE_BYTES} bytes`);
  if (!(JSON.parse(policy) as Partial<Policy>).for?.length) throw new TypeError("a secret's policy must list at least one server in `for`");
  const counter = ephemeral ? '' : `.${Date.now()}`; // The test vectors have none.
  const header = `warren-secret-1.${fingerprint(publicKey)}.${Buffer.from(policy).toString('base64url')}${counter}`;
  const ekm = ephemeral && {
    privateKey: await SUITE.kem.deserializePrivateKey(ephemeral),
    publicKey: await SUITE.kem.deserializePublicKey(Buffer.from(x25519PublicKey(ephemeral), 'base64url')),
  };
  const recipientPublicKey = await SUITE.kem.deserializePublicKey(decodePublicKey(publicKey));
  const aad = Buffer.from(`${header}.${groupId}/${name}`);
  const { enc, ct } = await SUITE.seal({ recipientPublicKey, info: Buffer.from('warren secret 1'), ekm }, plaintext, aad);
  return `${header}.${Buffer.concat([Buffer.from(enc), Buffer.from(ct)]).toString('base64url')}`;
}

function decodePublicKey(text: string): Buffer {
  const encoded = /^wsp_([\w-]{43})$/.exec(text.trim())?.[1];
  // The text is not quoted, because it may be the site key itself.
  if (!encoded) throw new TypeError('invalid public site key; expected `wsp_` followed by 43 characters');
  return Buffer.from(encoded, 'base64url');
}

/** Returns the public key in base64url. */
function x25519PublicKey(privateKey: Buffer): string {
  const key = createPrivateKey({ key: Buffer.concat([PKCS8_PREFIX, privateKey]), format: 'der', type: 'pkcs8' });
  return createPublicKey(key).export({ format: 'jwk' }).x as string;
}
