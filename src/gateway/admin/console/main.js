// The console's entry point: shows the page that the URL names, or the sign-in page.

import { isSignedIn, signOut } from './api.js';
import { actionButton, el, flatten, setTitle } from './dom.js';
import { emptyState, linkButton } from './ui/layout.js';
import { currentRoute } from './router.js';
import { sidebarContent } from './sidebar.js';
import { resumeSession, signInPage } from './sign-in.js';
import { forgetUser, loadUser } from './user.js';
import { t } from './i18n.js';

const page = document.getElementById('page');
const sidebar = document.getElementById('top');
let latestNavigation = 0;

async function navigate() {
  latestNavigation += 1;
  const navigation = latestNavigation;
  const isCurrent = () => navigation === latestNavigation;
  await resumeSession();
  if (!isCurrent()) return;
  if (!isSignedIn()) return showSignIn();
  const busy = el('div', { 'aria-busy': 'true' });
  page.replaceChildren(busy);
  const content = await loadPage(isCurrent).catch(errorPage);
  if (!isCurrent()) return;
  page.replaceChildren(...flatten(content));
  setTitle(page.querySelector('h1')?.textContent ?? t`Console`);
  page.focus({ preventScroll: true });
  scrollTo(0, 0);
}

function showSignIn() {
  sidebar.hidden = true;
  setTitle(t`Sign in`);
  page.replaceChildren(signInPage());
}

/** @param {() => boolean} isCurrent @returns {Promise<Child>} */
async function loadPage(isCurrent) {
  const route = currentRoute();
  const importPage = () => import(`./${/** @type {NonNullable<typeof route>} */ (route).module}.js`).catch(() => {
    throw new Error(t`Failed to load this page. Reload to try again.`);
  });
  const [module] = await Promise.all([route && importPage(), loadUser()]);
  if (!isCurrent()) return [];
  sidebar.replaceChildren(...sidebarContent(route?.section, signOut));
  sidebar.hidden = false;
  if (!route) throw Object.assign(new Error(t`The console has no page at this address.`), { status: 404 });
  return module.show(...route.parameters);
}

/** @param {Failure} failure */
function errorPage({ status, message }) {
  const isMissing = status === 404;
  return [
    el('h1', {}, isMissing ? t`Not found` : t`Cannot show this page`),
    el('section', { role: 'alert' }, emptyState('', message,
      isMissing ? linkButton(t`Go to the overview`, '#/') : actionButton(t`Reload`, () => location.reload()))),
  ];
}

window.addEventListener('hashchange', navigate);
window.addEventListener('sessionchange', () => {
  forgetUser();
  document.querySelectorAll('dialog, .menu').forEach((overlay) => overlay.remove());
  navigate();
});
navigate();
