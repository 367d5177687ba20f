// The console's entry point: routing and sign-in.

import { isSignedIn, saveToken, signIn, signOut } from './api.js';
import { el, showNotice, setTitle } from './dom.js';
import { t } from './i18n.js';

// The modules that each page needs, its own first. Only these are loaded for the first view.
const PAGES = new Map([
  ['groups', ['groups']], ['group', ['group', 'sessions']], ['sessions', ['sessions']],
  ['callers', ['callers']], ['notifications', ['notifications']], ['audit', ['audit']],
]);
const DIALOGS = ['config', 'connect', 'secrets'];
// The other modules are preloaded soon afterward, in case the gateway later becomes unreachable or is upgraded.
const PRELOAD_DELAY_MS = 1000;
const TOKEN_LINK = '#token=';
const LOOPBACK_HOSTS = ['127.0.0.1', '[::1]', 'localhost'];

const page = document.getElementById('page');
const header = document.getElementById('top');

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

const load = (modules) => Promise.all(modules.map((name) => import(`./${name}.js`)));
let latestNavigation = 0;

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

// Shows the page for the URL fragment, such as `#/groups/site-1`.
async function route() {
  if (location.hash.startsWith(TOKEN_LINK)) await signInFromLink();
  latestNavigation += 1;
  const navigation = latestNavigation;
  showNotice('');
  header.hidden = !isSignedIn();
  if (!isSignedIn()) {
    setTitle(t`Sign in`);
    return page.replaceChildren(signInForm());
  }
  const [name, argument] = location.hash.split('/').slice(1).map(decodeURIComponent);
  for (const link of header.querySelectorAll('nav a')) {
    if (link.hash.slice(2) === (name || 'groups')) link.setAttribute('aria-current', 'page');
    else link.removeAttribute('aria-current');
  }
  page.replaceChildren();
  const [module] = await load(PAGES.get(name === 'groups' && argument ? 'group' : name) ?? ['groups']).catch(() => []);
  // The user has navigated elsewhere in the meantime.
  if (navigation !== latestNavigation) return;
  if (!module) return showNotice(t`Failed to load this page. Reload to try again.`);
  page.replaceChildren(...[module.show(argument)].flat());
  setTitle(page.querySelector('h1').textContent);
  page.focus();
}

function signInForm() {
  const error = el('p', { role: 'alert', class: 'problem', hidden: !signInError }, signInError ?? '');
  signInError = undefined;
  const ssoButton = ssoUrl && el('a', { href: ssoUrl, class: 'button' }, t`Sign in with SSO`);
  const token = el('input', { name: 'token', type: 'password', required: true, autofocus: !ssoUrl, autocomplete: 'current-password' });
  const form = el('form', {},
    el('label', {}, t`Token`, el('small', {}, t`The initial admin token is in the admin.token file in the gateway’s data directory.`), token),
    el('button', { type: 'submit', class: ssoUrl ? 'quiet' : '' }, t`Sign in`));
  form.addEventListener('submit', async (event) => {
    event.preventDefault();
    await signIn(token.value).then(route, (failure) => {
      error.textContent = failure.message;
      error.hidden = false;
    });
  });
  return el('section', { class: 'sign-in' }, el('h1', {}, 'Warren'), error, ssoButton, form);
}

document.getElementById('leave').addEventListener('click', () => {
  signOut();
  route();
});
window.addEventListener('hashchange', route);
window.addEventListener('signedout', () => {
  document.querySelectorAll('dialog').forEach((dialog) => dialog.remove());
  route();
  showNotice(t`Your session has expired. Sign in again.`);
});
route();
// Ignore errors here. They are reported if the user opens that page.
setTimeout(() => load([...PAGES.values(), DIALOGS].flat()).catch(() => {}), PRELOAD_DELAY_MS);
