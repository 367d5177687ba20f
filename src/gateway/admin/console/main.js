// Which page is shown, and who has signed in.

import { isSignedIn, keep, signIn, signOut } from './api.js';
import { make, notice, setTitle } from './dom.js';
import { t } from './words.js';

// The modules that each page needs, its own first. Each file takes the browser some milliseconds, so a first view loads no others.
const PAGES = new Map([
  ['groups', ['groups']], ['group', ['group', 'sessions']], ['sessions', ['sessions']],
  ['callers', ['callers']], ['notifications', ['notifications']], ['audit', ['audit']],
]);
const DIALOGS = ['config', 'connect', 'secrets'];
// The rest follows soon: later the gateway may be away, or of another version.
const REST_AFTER_MS = 1000;
const TOKEN_LINK = '#token=';
const LOOPBACK_HOSTS = ['127.0.0.1', '[::1]', 'localhost'];

const page = document.getElementById('page');
const header = document.getElementById('top');

// What the gateway tells this page, once: after a login at the company, the session's token or what went wrong.
function told(name) {
  const element = document.querySelector(`meta[name="warren-${name}"]`);
  element?.remove();
  return element?.content;
}
const login = told('login') ?? (location.pathname === '/console/' ? undefined : '/console/login');
let problem = told('problem');
const session = told('session');
if (session) keep(session);
// The address holds the login's answer, which is of no use any more.
if (location.pathname !== '/console/') history.replaceState(null, '', '/console/');

const load = (modules) => Promise.all(modules.map((name) => import(`./${name}.js`)));
let shown = 0;

// The demo prints a link with a token in the fragment. Only a gateway on this machine accepts such links: anywhere else, an attacker
// could use one to sign a victim in to the attacker's account.
async function signInFromLink() {
  const token = location.hash.slice(TOKEN_LINK.length);
  history.replaceState(null, '', '/console/');
  if (!LOOPBACK_HOSTS.includes(location.hostname)) return;
  await signIn(token).catch((failure) => {
    problem = failure.message;
  });
}

// By the address behind the #: `#/groups/site-1`.
async function show() {
  if (location.hash.startsWith(TOKEN_LINK)) await signInFromLink();
  shown += 1;
  const own = shown;
  notice('');
  header.hidden = !isSignedIn();
  if (!isSignedIn()) {
    setTitle(t`Sign in`);
    return page.replaceChildren(door());
  }
  const [name, argument] = location.hash.split('/').slice(1).map(decodeURIComponent);
  for (const link of header.querySelectorAll('nav a')) {
    if (link.hash.slice(2) === (name || 'groups')) link.setAttribute('aria-current', 'page');
    else link.removeAttribute('aria-current');
  }
  page.replaceChildren();
  const [chosen] = await load(PAGES.get(name === 'groups' && argument ? 'group' : name) ?? ['groups']).catch(() => []);
  // Somebody has gone to another page meanwhile.
  if (own !== shown) return;
  if (!chosen) return notice(t`Failed to load this page. Reload to try again.`);
  page.replaceChildren(...[chosen.show(argument)].flat());
  setTitle(page.querySelector('h1').textContent);
  page.focus();
}

function door() {
  const error = make('p', { role: 'alert', class: 'problem', hidden: !problem }, problem ?? '');
  problem = undefined;
  const company = login && make('a', { href: login, class: 'button' }, t`Sign in with SSO`);
  const token = make('input', { name: 'token', type: 'password', required: true, autofocus: !login, autocomplete: 'current-password' });
  const form = make('form', {},
    make('label', {}, t`Token`, make('small', {}, t`The initial admin token is in the admin.token file in the gateway’s data directory.`), token),
    make('button', { type: 'submit', class: login ? 'quiet' : '' }, t`Sign in`));
  form.addEventListener('submit', async (event) => {
    event.preventDefault();
    await signIn(token.value).then(show, (failure) => {
      error.textContent = failure.message;
      error.hidden = false;
    });
  });
  return make('section', { class: 'sign-in' }, make('h1', {}, 'Warren'), error, company, form);
}

document.getElementById('leave').addEventListener('click', () => {
  signOut();
  show();
});
window.addEventListener('hashchange', show);
window.addEventListener('signedout', () => {
  document.querySelectorAll('dialog').forEach((dialog) => dialog.remove());
  show();
  notice(t`Your session has expired. Sign in again.`);
});
show();
// A page that is missing says so when it is opened.
setTimeout(() => load([...PAGES.values(), DIALOGS].flat()).catch(() => {}), REST_AFTER_MS);
