// The browser's console session, which all tabs share through local storage. Unlike a cookie, local storage is not
// shared with the gateway's other ports, where customers' applications are served. It never holds an API token.
// The window gets a `sessionchange` event whenever any tab signs in or out, or the session expires.

// Each session has its own key, so a tab that removes one can never remove another tab's newer one.
const SESSION_PREFIX = 'warren-session:';
// Why the last session ended: `expired` or `signed-out`. Empty while there is a session.
const END_KEY = 'warren-session-end';

/** @type {string | undefined} */
let tabToken;
let announcedToken = currentToken();
let hasExpired = false;

// Returns the stored session tokens, oldest first. There are several only after concurrent sign-ins.
export function storedTokens() {
  const keys = Object.keys(localStorage).filter((key) => key.startsWith(SESSION_PREFIX)).sort();
  return keys.sort((a, b) => localStorage[a] - localStorage[b]).map((key) => key.slice(SESSION_PREFIX.length));
}

// Returns the token to send, or undefined if the user is not signed in.
export function currentToken() {
  return tabToken ?? storedTokens().at(-1);
}

// Returns whether this tab's session ended other than by signing out.
export const sessionHasExpired = () => hasExpired;

// Returns whether nobody has signed in to this gateway from this browser before.
export const isFirstVisit = () => localStorage.getItem(END_KEY) === null;

// Stores a session, and removes and returns the sessions that it replaces.
/** @param {string} token */
export function storeSession(token) {
  const replaced = storedTokens();
  tabToken = undefined;
  localStorage.setItem(SESSION_PREFIX + token, String(Date.now()));
  removeTokens(replaced, '');
  return replaced;
}

// Keeps a token in this tab's memory only.
/** @param {string} token */
export function holdToken(token) {
  tabToken = token;
  announceChange();
}

// Forgets `tokens` in all tabs. `reason` is `expired` or `signed-out`.
/** @param {(string | undefined)[]} tokens @param {string} reason */
export function removeTokens(tokens, reason) {
  if (tokens.includes(tabToken)) tabToken = undefined;
  localStorage.setItem(END_KEY, reason);
  tokens.forEach((token) => localStorage.removeItem(SESSION_PREFIX + token));
  announceChange();
}

function announceChange() {
  const token = currentToken();
  if (token === announcedToken) return;
  announcedToken = token;
  hasExpired = !token && localStorage.getItem(END_KEY) === 'expired';
  dispatchEvent(new Event('sessionchange'));
}

addEventListener('storage', announceChange);
// A page in the back/forward cache receives no storage events.
addEventListener('pageshow', announceChange);
