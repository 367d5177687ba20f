// The sign-in page, and the ways of signing in that need no form.

import { isSignedIn, signIn, startSession } from './api.js';
import { isFirstVisit, sessionHasExpired } from './browser-session.js';
import { el, showNotice } from './dom.js';
import { callout, richText } from './ui/layout.js';
import { t } from './i18n.js';

const TOKEN_LINK = '#token=';
const LOOPBACK_HOSTS = ['127.0.0.1', '[::1]', 'localhost'];
/** @type {Record<string, string>} */
const TOKEN_ERRORS = {
  invalid_token: t`Invalid token. Check that you copied all of it, and that it has not been renewed.`,
  token_expired: t`This token has expired. Ask an admin to renew it.`,
};

// Reads and removes a value that the gateway embedded in the page, such as the result of an SSO sign-in.
/** @param {string} name */
function takeMeta(name) {
  const element = document.querySelector(`meta[name="warren-${name}"]`);
  element?.remove();
  return element?.getAttribute('content');
}

const isSsoResult = location.pathname !== '/console/';
const ssoUrl = takeMeta('login') ?? (isSsoResult ? '/console/login' : undefined);
const ssoSession = takeMeta('session');
let signInError = takeMeta('problem');
if (isSsoResult) {
  // This also removes the callback's parameters. The page becomes only a fragment, so it cannot name another site.
  const page = takeMeta('page');
  history.replaceState(null, '', page ? `/console/#/${page}` : '/console/');
}
if (ssoSession) startSession(ssoSession);

/** @param {{reason: string, message: string}} error */
const describeError = ({ reason, message }) => (Object.hasOwn(TOKEN_ERRORS, reason) ? TOKEN_ERRORS[reason] : message);

// The demo prints a link with a token in the fragment. Only a gateway on this machine accepts such links: anywhere
// else, an attacker could use one to sign a victim in to the attacker's account.
async function signInFromLink() {
  const token = location.hash.slice(TOKEN_LINK.length);
  history.replaceState(null, '', '/console/');
  if (!LOOPBACK_HOSTS.includes(location.hostname)) return;
  await signIn(token).catch((failure) => {
    signInError = describeError(failure);
  });
}

// Signs in without asking, if possible, and resets the banner. Runs before each page is shown.
export async function resumeSession() {
  if (location.hash.startsWith(TOKEN_LINK)) await signInFromLink();
  showNotice(isSignedIn() && signInError ? t`Sign-in failed, so your earlier session remains: ${signInError}` : '');
  if (isSignedIn()) signInError = undefined;
}

// The sign-in page. It needs no callback, because signing in causes a `sessionchange` event.
export function signInPage() {
  const error = el('p', { role: 'alert', class: 'problem', hidden: !signInError }, richText(signInError ?? ''));
  const notice = !signInError && sessionHasExpired() && callout('info', t`Your session has expired. Sign in again.`);
  signInError = undefined;
  const page = new URLSearchParams({ page: location.hash.replace(/^#\/?/, '') });
  return el('section', { class: 'sign-in' },
    el('div', { class: 'sign-in-title' },
      el('img', { src: 'icon.svg', alt: '', width: 48, height: 48 }),
      el('h1', {}, t`Sign in to Warren`),
      el('p', { class: 'soft' }, location.host)),
    notice, error,
    ssoUrl && [
      el('a', { href: `${ssoUrl}?${page}`, class: 'button' }, t`Sign in with SSO`),
      el('p', { class: 'divider' }, t`or`),
    ],
    tokenForm(error),
    !ssoUrl && tokenHelp());
}

/** @param {HTMLElement} error */
function tokenForm(error) {
  const token = el('input', { name: 'token', type: 'password', required: true, autocomplete: 'current-password' });
  const submit = el('button', { type: 'submit', class: ssoUrl ? 'quiet' : 'primary' }, t`Sign in`);
  /** @param {SubmitEvent} event */
  const onsubmit = async (event) => {
    event.preventDefault();
    submit.disabled = true;
    await signIn(token.value).catch((failure) => {
      error.replaceChildren(...richText(describeError(failure)));
      error.hidden = false;
      token.select();
    });
    submit.disabled = false;
  };
  // `autofocus` works only once per document, and this page also appears after signing out.
  if (!ssoUrl) queueMicrotask(() => token.focus());
  return el('form', { onsubmit }, el('label', {}, t`Token`, token), submit);
}

// Expanded only on a browser's first visit. The gateway does not reveal whether it has been set up.
function tokenHelp() {
  return el('details', { open: isFirstVisit() }, el('summary', {}, t`First time here?`),
    el('p', { class: 'soft' }, t`Ask an admin to create a user for you.`, ' ',
      richText(t`If you installed this gateway, use the token in \`admin.token\` in its data directory.`)));
}
