// A button that opens a menu of actions.

import { el, runAction } from '../dom.js';
import { icon } from './icons.js';
import { t } from '../i18n.js';

const MARGIN = 6;

// Each of `items` is { label, onSelect or href, danger }, or a false value to skip. Errors appear in the banner.
// `subject` names the object for screen readers. Returns '' if there are no items.
/** @param {string} subject @param {(MenuItem | Falsy)[]} items */
export function menu(subject, items) {
  const shown = items.filter(Boolean);
  return shown.length ? el('button', {
    type: 'button',
    class: 'ghost more',
    'aria-label': t`Actions for ${subject}`,
    'aria-haspopup': 'menu',
    onclick: ({ currentTarget }) => open(currentTarget, shown),
  }, icon('more')) : '';
}

// The menu is outside the row, so that live updates do not move its items under the pointer.
/** @param {HTMLElement} button @param {MenuItem[]} items */
function open(button, items) {
  /** @param {MenuItem} item */
  const choose = ({ onSelect, href }) => {
    list.hidePopover();
    button.focus();
    runAction(onSelect ?? (() => location.assign(/** @type {string} */ (href))));
  };
  const entries = items.map((item) =>
    el('button', { type: 'button', role: 'menuitem', class: item.danger && 'danger', onclick: () => choose(item) },
      item.label));
  /** @param {KeyboardEvent} event */
  const onkeydown = (event) => {
    const at = entries.indexOf(/** @type {HTMLButtonElement} */ (document.activeElement));
    const next = { ArrowDown: at + 1, ArrowUp: at - 1, Home: 0, End: -1 }[event.key];
    if (event.key === 'Tab' || event.key === 'Escape') {
      list.hidePopover();
      button.focus();
    } else if (next !== undefined) {
      event.preventDefault();
      /** @type {HTMLButtonElement} */ (entries.at(next % entries.length)).focus();
    }
  };
  /** @param {ToggleEvent} event */
  const ontoggle = ({ newState }) => {
    button.ariaExpanded = newState === 'open' ? 'true' : null;
    if (newState === 'closed') list.remove();
  };
  const attributes = { class: 'menu', role: 'menu', popover: 'auto', 'aria-label': button.ariaLabel };
  const list = el('div', { ...attributes, onkeydown, ontoggle }, entries);
  (button.closest('dialog') ?? document.getElementById('page')).append(list);
  list.showPopover();
  const anchor = button.getBoundingClientRect();
  const fitsBelow = anchor.bottom + list.offsetHeight + MARGIN < innerHeight;
  const top = fitsBelow ? anchor.bottom + MARGIN : Math.max(MARGIN, anchor.top - list.offsetHeight - MARGIN);
  list.style.top = `${scrollY + top}px`;
  list.style.left = `${Math.max(MARGIN, anchor.right - list.offsetWidth)}px`;
  entries[0].focus({ preventScroll: true });
}
