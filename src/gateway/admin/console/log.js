// An agent's own log.

import { get, path } from './api.js';
import { make } from './dom.js';
import { close, open } from './dialog.js';
import { live } from './live.js';
import { t } from './words.js';

// The level follows the time. A line without one is always shown.
const CALM = /^\S+\s+(INFO|DEBUG|TRACE) /;

// New lines come at the end while it is open.
export async function log(member) {
  const own = `${path('agents', member.id)}/log`;
  let lines = [];
  let after;
  const more = async () => {
    const from = after;
    const answer = await get(own, { after_line: after, limit: 1000 });
    if (from !== after) return;
    lines = lines.concat(answer.lines).slice(-2000);
    after = answer.last_line;
  };
  // The last line tells that there are new ones.
  const load = async (read) => {
    if ((await read(own, { limit: 1 })).last_line !== after) await more();
    return lines;
  };
  // A site that keeps its log says so here.
  await more();
  const troubles = make('input', { type: 'checkbox', onchange: () => text.refresh() });
  const text = live(load, (all) => make('pre', { tabindex: 0 }, all.filter((line) => !troubles.checked || !CALM.test(line)).join('\n')));
  const said = make('p', { role: 'status', class: 'soft' });
  const detail = async () => {
    said.textContent = await get(own, { limit: 1, debug: true }).then(() => t`Debug logging is enabled for 10 minutes.`, (problem) => problem.message);
  };
  open(t`Logs for ${member.name}`,
    make('div', { class: 'row' }, make('button', { type: 'button', class: 'quiet', onclick: detail }, t`Enable debug logging`),
      make('label', { class: 'row' }, troubles, t`Warnings and errors only`)),
    said, text, close(t`Done`));
}
