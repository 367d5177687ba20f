// Checks the console's sealing code against the test vectors in the specification.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';

const specification = readFileSync(new URL('../../../docs/reference/sealed-secrets.md', import.meta.url), 'utf8');
const vectors = JSON.parse(/## Test vectors.*?```json(.*?)```/s.exec(specification)[1]);

// `page` shows any page of the console.
export async function checkSealingVectors(page) {
  const actual = await page.evaluate(async ({ site_key: siteKey, group_id: groupId, valid }) => {
    const { fingerprintOf, publicKeyOf, seal } = await import('/console/secrets/seal.js');
    const publicKey = await publicKeyOf(` ${siteKey}\n`);
    const fromHex = (text) => Uint8Array.from(text.match(/../g), (digits) => parseInt(digits, 16));
    const sealVector = (vector, key) => seal({ ...vector, publicKey, groupId }, key);
    // This point has a low order, so anyone could compute the shared secret.
    const weak = { ...valid[0], groupId, publicKey: `wsp_${'A'.repeat(43)}` };
    return {
      publicKey,
      fingerprint: await fingerprintOf(publicKey),
      sealed: await Promise.all(valid.map((vector) => sealVector(vector, fromHex(vector.ephemeral_private_key)))),
      isRandomized: await sealVector(valid[0]) !== await sealVector(valid[0]),
      rejectsWeakKey: await seal(weak).then(() => false, () => true),
    };
  }, vectors);
  assert.deepEqual(actual, {
    publicKey: vectors.public_key,
    fingerprint: vectors.fingerprint,
    sealed: vectors.valid.map(({ sealed }) => sealed),
    isRandomized: true,
    rejectsWeakKey: true,
  });
}
