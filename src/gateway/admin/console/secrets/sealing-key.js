// Selects the public key that a secret is sealed for. As in the CLI, the user must vouch for a key that the gateway
// reports, because whoever has the matching site key can read the secret.

import { el } from '../dom.js';
import { FieldError, field } from '../ui/forms.js';
import { callout, richText } from '../ui/layout.js';
import { fingerprintOf } from './seal.js';
import { pinKey, pinStatus } from './site-key-pins.js';
import { t } from '../i18n.js';

// Returns the form `fields` that establish the key, and `resolve`, which returns the key for the form's values.
// `reported` has the key of each connected agent, and at least one is not empty.
/**
 * @param {Api.Group} group
 * @param {Api.AgentSiteKey[]} reported
 * @returns {Promise<{fields: Node[], resolve: (values: FormValues) => string | Promise<string>}>}
 */
export async function sealingKeyFields(group, reported) {
  const publicKey = reported[0].public_key;
  if (reported.some((key) => key.public_key !== publicKey)) {
    return enteredKey(group, t`The agents do not all have the same site key. Enter the one to use.`);
  }
  const status = pinStatus(group, publicKey);
  if (status === 'changed') {
    return enteredKey(group, t`The site key or the ID of this group has changed since you confirmed it.`);
  }
  const fingerprint = el('code', {}, await fingerprintOf(publicKey));
  const resolve = () => {
    pinKey(group, publicKey);
    return publicKey;
  };
  if (status === 'confirmed') return { fields: [el('p', { class: 'soft' }, t`Site key:`, ' ', fingerprint)], resolve };
  const question = callout('warn', el('div', { class: 'parts' },
    el('p', {}, t`The gateway reports this site key:`, el('br'), fingerprint),
    field('key_confirmed', t`The fingerprint matches`,
      richText(t`Compare it with the output of \`warren site-key show\` at the site.`),
      { type: 'checkbox', required: true })));
  return { fields: [question], resolve };
}

/** @param {Api.Group} group @param {string} reason */
function enteredKey(group, reason) {
  const hint = richText(t`Starts with wsp_. Get it from \`warren site-key show\` at the site.`);
  return {
    fields: [callout('warn', reason), field('public_key', t`Public site key`, hint, { required: true })],
    /** @param {FormValues} values */
    async resolve(values) {
      const publicKey = values.public_key.trim();
      await fingerprintOf(publicKey).catch((error) => {
        throw new FieldError('public_key', error.message);
      });
      pinKey(group, publicKey);
      return publicKey;
    },
  };
}
