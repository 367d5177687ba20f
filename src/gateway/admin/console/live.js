// Keeps all views in a tab up to date over one event stream, and falls back to polling if there is none.

import { get, isSignedIn, queryString, watch } from './api.js';
import { flatten, refreshableView } from './dom.js';

const TICK_MS = 2000;
// Streams are restarted after this long, which bounds staleness if a proxy buffers them.
const MAX_STREAM_AGE_MS = 30_000;
const RESUBSCRIBE_DELAY_MS = 200;
// Over HTTP/1.1, all tabs share six connections. These Web Locks limit streams to three of them.
const STREAM_LOCKS = ['warren-stream-1', 'warren-stream-2', 'warren-stream-3'];

const views = new Set();
let stream;
let resubscribeTimer;

// Returns a self-updating view. `load` receives `read`, a cached `get`, and runs again when any response that it read
// changes. `placeholder` is shown until the first response.
export function liveView(load, render, placeholder) {
  const state = { responses: new Map(), loading: 0 };
  state.element = refreshableView(async () => {
    const used = new Set();
    const read = (resource, query = {}) => {
      const url = resource + queryString(query);
      used.add(url);
      if (!state.responses.has(url)) state.responses.set(url, get(url).finally(scheduleSubscribe));
      return state.responses.get(url);
    };
    state.loading += 1;
    try {
      return await load(read);
    } finally {
      state.loading -= 1;
      if (!state.loading) state.responses.forEach((_, url) => used.has(url) || state.responses.delete(url));
    }
  }, render);
  state.element.append(...flatten(placeholder));
  state.redraw = state.element.refresh;
  state.element.refresh = () => {
    state.responses.clear();
    return state.redraw();
  };
  views.add(state);
  state.redraw();
  return state.element;
}

// Debounces resubscribing. A new stream starts with every current response, so no change is missed in between.
function scheduleSubscribe() {
  clearTimeout(resubscribeTimer);
  resubscribeTimer = setTimeout(subscribe, RESUBSCRIBE_DELAY_MS);
}

async function subscribe() {
  const previous = stream;
  previous?.controller.abort();
  const active = [...views].filter(({ element }) => element.isConnected && !element.isForbidden);
  const urls = new Set(active.flatMap(({ responses }) => [...responses.keys()]));
  if (!urls.size || document.hidden || !isSignedIn()) return;
  const state = { controller: new AbortController(), received: new Set() };
  const onEvent = (url, response) => {
    state.received.add(url);
    for (const { responses, redraw } of views) {
      if (!responses.has(url)) continue;
      responses.set(url, response);
      redraw();
    }
  };
  stream = state;
  setTimeout(() => state.controller.abort(), MAX_STREAM_AGE_MS);
  const run = () => withStreamSlot(() => watch([...urls], state.controller.signal, onEvent));
  // Ignore stream errors: the polling fallback reports any real problem.
  state.ended = Promise.resolve(previous?.ended).then(run).catch(() => {});
  await state.ended;
  state.received.clear();
}

async function withStreamSlot(work) {
  const [navigation] = /** @type {PerformanceNavigationTiming[]} */ (performance.getEntriesByType('navigation'));
  if (['h2', 'h3'].includes(navigation?.nextHopProtocol)) return work();
  for (const name of STREAM_LOCKS) {
    if (await navigator.locks.request(name, { ifAvailable: true }, (lock) => lock && work().then(() => true))) break;
  }
}

// Polls the views that the stream does not cover, and redraws the others so that relative times advance.
function tick() {
  if (document.hidden) return stream?.controller.abort();
  for (const state of views) {
    if (!state.element.isConnected) {
      views.delete(state);
      scheduleSubscribe();
    } else if (!state.loading && !state.element.isForbidden) {
      if ([...state.responses.keys()].every((url) => stream?.received.has(url))) state.redraw();
      else state.element.refresh();
    }
  }
}

setInterval(tick, TICK_MS);
document.addEventListener('visibilitychange', tick);
