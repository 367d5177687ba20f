// Keeps all views in a tab up to date, by polling while the tab is visible.

import { get, queryString } from './api.js';
import { flatten, refreshableView } from './dom.js';

const POLL_INTERVAL_MS = 2000;

/** @type {Set<{element: View, loading: number}>} */
const views = new Set();

// Returns a self-updating view. `load` receives `read`, which is `get` with the responses shared between the views of
// one poll. `placeholder` is shown until the first response.
/**
 * @template T
 * @param {(read: Read) => Promise<T>} load
 * @param {(data: T) => Child} render
 * @param {Child} [placeholder]
 */
export function liveView(load, render, placeholder) {
  const view = { element: refreshableView(loadOnce, render), loading: 0 };
  async function loadOnce(read = sharedReader()) {
    view.loading += 1;
    try {
      return await load(read);
    } finally {
      view.loading -= 1;
    }
  }
  view.element.append(...flatten(placeholder));
  views.add(view);
  view.element.refresh();
  return view.element;
}

/** @returns {Read} */
function sharedReader() {
  const responses = new Map();
  return (resource, query = {}) => {
    const url = resource + queryString(query);
    if (!responses.has(url)) responses.set(url, get(url));
    return responses.get(url);
  };
}

function poll() {
  if (document.hidden) return;
  const read = sharedReader();
  for (const view of views) {
    if (!view.element.isConnected) views.delete(view);
    else if (!view.loading && !view.element.isForbidden) view.element.refreshWith(read);
  }
}

setInterval(poll, POLL_INTERVAL_MS);
document.addEventListener('visibilitychange', poll);
