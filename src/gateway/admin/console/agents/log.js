// The tab that follows an agent's log.

import { encodePath, get } from '../api.js';
import { actionButton, el } from '../dom.js';
import { filterBar } from '../ui/forms.js';
import { callout, download, richText, toast } from '../ui/layout.js';
import { liveView } from '../live.js';
import { query } from '../router.js';
import { t } from '../i18n.js';

/** @typedef {{number: number, text: string}} LogLine */

const MAX_LINES = 2000;
const LINE = /^(\S+)\s+(ERROR|WARN|INFO|DEBUG|TRACE) (.*)$/s;
/** @type {Record<string, string>} */
const LEVEL_KINDS = { ERROR: 'bad', WARN: 'warn', INFO: 'info', DEBUG: 'neutral', TRACE: 'neutral' };
// The view follows new lines while it is scrolled to within this many pixels of its end.
const FOLLOW_MARGIN = 24;

/** @param {LogLine} line */
function isShown({ text }) {
  const { search = '', warnings } = query();
  const isMinor = ['INFO', 'DEBUG', 'TRACE'].includes(text.match(LINE)?.[2] ?? '');
  return text.toLowerCase().includes(search.toLowerCase()) && !(warnings && isMinor);
}

/** @param {LogLine} line */
function lineElement({ number, text }) {
  const [, time, level, message] = text.match(LINE) ?? [];
  return el('div', { 'data-key': number, class: LEVEL_KINDS[level] },
    level ? [el('span', {}, time), ' ', el('b', {}, level.padEnd(5)), ' ', message] : text);
}

// Returns the tab's content.
/** @param {Api.Agent} agent */
export async function logTab(agent) {
  const path = encodePath('agents', agent.id, 'log');
  /** @type {LogLine[]} */
  let lines = [];
  /** @type {number | undefined} */
  let lastLine;
  async function fetchNewLines() {
    const after = lastLine;
    const response = await get(path, { after_line: after, limit: 1000 });
    if (after !== lastLine) return;
    lastLine = Number(response.last_line);
    const first = lastLine - response.lines.length + 1;
    lines = lines.concat(response.lines.map((text, offset) => ({ number: first + offset, text }))).slice(-MAX_LINES);
  }
  // This fails if the agent is offline, or the site has disabled remote logs.
  const failure = await fetchNewLines().catch((error) => error);
  if (failure) return callout('warn', richText(failure.message));

  // Watch only the last line number, and fetch the new lines when it changes.
  /** @param {Read} read */
  const load = async (read) => {
    const latest = Number((await read(path, { limit: 1 })).last_line);
    // The numbers start over when the agent restarts.
    if (lastLine !== undefined && latest < lastLine) [lines, lastLine] = [[], undefined];
    if (latest !== lastLine) await fetchNewLines();
  };
  /** @type {View} */
  const view = liveView(load, () => {
    const isFollowing = view.scrollHeight - view.scrollTop - view.clientHeight < FOLLOW_MARGIN;
    if (isFollowing) queueMicrotask(() => view.scrollTo(0, view.scrollHeight));
    const shown = lines.filter(isShown);
    return shown.length ? shown.map(lineElement) : el('p', { class: 'empty' }, t`No lines match these filters.`);
  });
  Object.assign(view, { className: 'log', tabIndex: 0, role: 'group', ariaLabel: t`Log of ${agent.name}` });
  const enableDebug = async () => {
    await get(path, { limit: 1, debug: true });
    toast(t`Debug logging is enabled for 10 minutes.`);
  };
  const save = () => download(`${agent.name}.log`, lines.map(({ text }) => `${text}\n`).join(''));
  return [
    filterBar([['search', t`Search`], ['warnings', t`Warnings and errors only`, { type: 'checkbox' }]], view.refresh,
      actionButton(t`Enable debug logging`, enableDebug), actionButton(t`Download`, save)),
    view,
  ];
}
