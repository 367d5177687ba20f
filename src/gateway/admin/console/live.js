// Keeps parts of a page up to date by one stream of events. A tab without a stream asks again and again.

import { get, isSignedIn, search, watch } from './api.js';
import { part } from './dom.js';

const TICK_MS = 2000;
// A page then asks anew. So it is never older, whatever holds a stream back.
const STREAM_MS = 30_000;
const SETTLE_MS = 200;
// Without HTTP/2 all tabs share six connections. Streams may have half of them.
const PLACES = ['warren-stream-1', 'warren-stream-2', 'warren-stream-3'];

const parts = new Set();
let stream;
let settling;

// `load` is given `read`, which is like `get`. It runs again when one of the answers that it has read changes.
export function live(load, show) {
  const own = { answers: new Map(), loading: 0 };
  own.place = part(async () => {
    const used = new Set();
    const read = (what, query = {}) => {
      const call = what + search(query);
      used.add(call);
      if (!own.answers.has(call)) own.answers.set(call, get(call).finally(listenSoon));
      return own.answers.get(call);
    };
    own.loading += 1;
    try {
      return await load(read);
    } finally {
      own.loading -= 1;
      if (!own.loading) own.answers.forEach((_, call) => used.has(call) || own.answers.delete(call));
    }
  }, show);
  own.draw = own.place.refresh;
  own.place.refresh = () => {
    own.answers.clear();
    return own.draw();
  };
  parts.add(own);
  own.draw();
  return own.place;
}

// A new stream begins with all answers. So none that was fetched beside the old one stays behind.
function listenSoon() {
  clearTimeout(settling);
  settling = setTimeout(listen, SETTLE_MS);
}

async function listen() {
  const former = stream;
  former?.stop.abort();
  const calls = new Set([...parts].filter(({ place }) => place.isConnected && !place.isRefused).flatMap(({ answers }) => [...answers.keys()]));
  if (!calls.size || document.hidden || !isSignedIn()) return;
  const own = { stop: new AbortController(), heard: new Set() };
  const hear = (call, answer) => {
    own.heard.add(call);
    for (const { answers, draw } of parts) {
      if (!answers.has(call)) continue;
      answers.set(call, answer);
      draw();
    }
  };
  stream = own;
  setTimeout(() => own.stop.abort(), STREAM_MS);
  // Whatever is wrong, the calls that take the stream's place will say it.
  own.ended = Promise.resolve(former?.ended).then(() => withPlace(() => watch([...calls], own.stop.signal, hear))).catch(() => {});
  await own.ended;
  own.heard.clear();
}

async function withPlace(work) {
  if (['h2', 'h3'].includes(performance.getEntriesByType('navigation')[0]?.nextHopProtocol)) return work();
  for (const name of PLACES) {
    if (await navigator.locks.request(name, { ifAvailable: true }, (lock) => lock && work().then(() => true))) break;
  }
}

// Times such as "5 s ago" change without an event.
function tick() {
  if (document.hidden) return stream?.stop.abort();
  for (const own of parts) {
    if (!own.place.isConnected) {
      parts.delete(own);
      listenSoon();
    } else if (!own.loading && !own.place.isRefused) {
      if ([...own.answers.keys()].every((call) => stream?.heard.has(call))) own.draw();
      else own.place.refresh();
    }
  }
}

setInterval(tick, TICK_MS);
document.addEventListener('visibilitychange', tick);
