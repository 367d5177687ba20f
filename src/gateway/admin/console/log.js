// The dialog that shows an agent's log.

import { get, encodePath } from './api.js';
import { el } from './dom.js';
import { closeButton, openDialog } from './dialog.js';
import { liveView } from './live.js';
import { t } from './i18n.js';

// The level is the second field. Lines without a level are always shown.
const BELOW_WARN = /^\S+\s+(INFO|DEBUG|TRACE) /;

// Opens the dialog and appends new lines as they arrive.
export async function log(member) {
  const logPath = `${encodePath('agents', member.id)}/log`;
  let lines = [];
  let lastLine;
  const fetchNewLines = async () => {
    const requestedAfter = lastLine;
    const response = await get(logPath, { after_line: lastLine, limit: 1000 });
    if (requestedAfter !== lastLine) return;
    lines = lines.concat(response.lines).slice(-2000);
    lastLine = response.last_line;
  };
  // Watch only the last line number, and fetch the new lines when it changes.
  const load = async (read) => {
    if ((await read(logPath, { limit: 1 })).last_line !== lastLine) await fetchNewLines();
    return lines;
  };
  // This fails before the dialog opens if the site has disabled remote logs.
  await fetchNewLines();
  const warningsOnly = el('input', { type: 'checkbox', onchange: () => text.refresh() });
  const text = liveView(load, (all) => el('pre', { tabindex: 0 }, all.filter((line) => !warningsOnly.checked || !BELOW_WARN.test(line)).join('\n')));
  const statusLine = el('p', { role: 'status', class: 'soft' });
  const enableDebug = async () => {
    statusLine.textContent = await get(logPath, { limit: 1, debug: true }).then(() => t`Debug logging is enabled for 10 minutes.`, (error) => error.message);
  };
  openDialog(t`Logs for ${member.name}`,
    el('div', { class: 'row' }, el('button', { type: 'button', class: 'quiet', onclick: enableDebug }, t`Enable debug logging`),
      el('label', { class: 'row' }, warningsOnly, t`Warnings and errors only`)),
    statusLine, text, closeButton(t`Done`));
}
