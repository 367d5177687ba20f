// The main navigation, with the signed-in user. On a phone it folds into a top bar.

import { actionButton, el, sentenceCase } from './dom.js';
import { icon } from './ui/icons.js';
import { go } from './router.js';
import { can, whoami } from './user.js';
import { t, translate } from './i18n.js';

/** @typedef {[path: string, label: string, isAllowed?: boolean]} SidebarLink */

// Each section has a title and links. Each link is [path, label, whether the user may open it].
/** @returns {[title: string, links: SidebarLink[]][]} */
const sections = () => [
  ['', [
    ['', t`Overview`],
    ['groups', t`Groups`],
    ['agents', t`Agents`],
    ['resources', t`All resources`],
    ['sessions', t`Sessions`],
  ]],
  [t`Access`, [
    ['callers', t`Callers`],
    ['tokens', t`Registration tokens`],
    ['users', t`Users`],
    ['customers', t`Customers`, can('viewer', 'customer')],
    ['locks', t`Locks`],
  ]],
  [t`System`, [
    ['gateways', t`Gateways`, can('viewer', 'global')],
    ['updates', t`Updates`, can('viewer', 'global')],
    ['webhooks', t`Webhooks`, can('admin', 'customer')],
    ['notifications', t`Notifications`, can('viewer', 'global')],
    ['audit', t`Audit log`],
    ['help', t`Help`],
  ]],
];

// Returns the children of the sidebar. `current` is the path of the link to highlight.
/** @param {string | undefined} current @param {Action} onSignOut */
export function sidebarContent(current, onSignOut) {
  const { user } = whoami();
  /** @param {SidebarLink} link */
  const link = ([path, label, isAllowed = true]) => isAllowed &&
    el('a', { href: `#/${path}`, 'aria-current': path === current && 'page' }, icon(path || 'overview'), label);
  /** @param {EventOn<HTMLElement>} event */
  const onclick = ({ currentTarget: button }) => {
    button.ariaExpanded = String(button.ariaExpanded !== 'true');
  };
  return [
    el('button', { type: 'button', class: 'skip', onclick: () => document.getElementById('page').focus() },
      t`Skip to content`),
    el('a', { class: 'brand', href: '#/' }, el('img', { src: 'icon.svg', alt: '', width: 26, height: 26 }), 'Warren'),
    el('button', { type: 'button', class: 'ghost fold', 'aria-label': t`Menu`, 'aria-expanded': 'false', onclick },
      icon('menu')),
    searchBox(),
    el('nav', { 'aria-label': t`Main` },
      sections().map(([title, links]) => [title && el('p', {}, title), links.map(link)])),
    el('div', { class: 'account' },
      el('div', {}, el('strong', {}, user.name),
        el('small', {}, translate(sentenceCase(user.role)), ' · ', user.group || user.customer || t`Global`)),
      actionButton(t`Sign out`, onSignOut)),
  ];
}

function searchBox() {
  const input = el('input', { type: 'search', placeholder: t`Find anything`, 'aria-label': t`Find anything` });
  /** @param {Event} event */
  const onsubmit = (event) => {
    event.preventDefault();
    go('search', { search: input.value.trim() });
  };
  return el('form', { role: 'search', onsubmit }, input);
}
