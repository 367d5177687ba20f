// The sign-in page, and the ways of signing in that need no form.

import { saveToken, signIn } from './api.js';
import { el } from './dom.js';
import { t } from './i18n.js';

const TOKEN_LINK = '#token=';
const LOOPBACK_HOSTS = ['127.0.0.1', '[::1]', 'localhost'];

// Reads and removes a value that the gateway embedded in the page, such as the token or error after an SSO login.
function takeMeta(name) {
  const element = document.querySelector(`meta[name="warren-${name}"]`);
  element?.remove();
  return element?.content;
}
const ssoUrl = takeMeta('login') ?? (location.pathname === '/console/' ? undefined : '/console/login');
let signInError = takeMeta('problem');
const session = takeMeta('session');
if (session) saveToken(session);
// Remove the SSO callback parameters from the URL.
if (location.pathname !== '/console/') history.replaceState(null, '', '/console/');

// The demo prints a link with a token in the fragment. Only a gateway on this machine accepts such links: anywhere else, an attacker
// could use one to sign a victim in to the attacker's account.
async function signInFromLink() {
  const token = location.hash.slice(TOKEN_LINK.length);
  history.replaceState(null, '', '/console/');
  if (!LOOPBACK_HOSTS.includes(location.hostname)) return;
  await signIn(token).catch((failure) => {
    signInError = failure.message;
  });
}

// Signs in without asking, if possible. Runs before each page is shown.
export async function resumeSession() {
  if (location.hash.startsWith(TOKEN_LINK)) await signInFromLink();
}

// The sign-in form.
export function signInPage(onSignedIn) {
  const error = el('p', { role: 'alert', class: 'problem', hidden: !signInError }, signInError ?? '');
  signInError = undefined;
  const ssoButton = ssoUrl && el('a', { href: ssoUrl, class: 'button' }, t`Sign in with SSO`);
  const token = el('input', { name: 'token', type: 'password', required: true, autofocus: !ssoUrl, autocomplete: 'current-password' });
  const form = el('form', {},
    el('label', {}, t`Token`, el('small', {}, t`The initial admin token is in the admin.token file in the gateway’s data directory.`), token),
    el('button', { type: 'submit', class: ssoUrl ? 'quiet' : '' }, t`Sign in`));
  form.addEventListener('submit', async (event) => {
    event.preventDefault();
    await signIn(token.value).then(onSignedIn, (failure) => {
      error.textContent = failure.message;
      error.hidden = false;
    });
  });
  return el('section', { class: 'sign-in' }, el('h1', {}, 'Warren'), error, ssoButton, form);
}
