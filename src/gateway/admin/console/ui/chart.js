// A stacked area chart over time, with markers for events.
//
// The plot is stretched to fit and the labels have percentage coordinates, so nothing needs to be measured.

import { actionButton, el, svg, table } from '../dom.js';
import { EVENTS, eventText } from '../groups/events.js';
import { icon } from './icons.js';
import { card } from './layout.js';
import { t } from '../i18n.js';

/** @typedef {ReturnType<typeof timeAxis>} Axis */
/** @typedef {{kind: string, label?: string, marker: Api.Marker, x: number}} ShownMarker */
/** @typedef {SVGSVGElement & {step?: number}} Plot */

// Markers that are closer than this share one icon, in percent of the width.
const MARKER_GAP = 5;
const MAX_TICK_GAPS = 5;
const TICK_MINUTES = [2, 15, 360];
const HOUR_MS = 3_600_000;
const clock = new Intl.DateTimeFormat(undefined, { hour: '2-digit', minute: '2-digit', hourCycle: 'h23' });
const exactClock = new Intl.DateTimeFormat(undefined, { timeStyle: 'medium', hourCycle: 'h23' });
const dayClock = new Intl.DateTimeFormat(undefined, { dateStyle: 'medium', timeStyle: 'short', hourCycle: 'h23' });
/** @param {number} value */
const percent = (value) => `${value.toFixed(2)}%`;

// Returns a round number that is at least `value`, and whose half is also round.
/** @param {number} value */
function axisMaximum(value) {
  const magnitude = 10 ** Math.floor(Math.log10(Math.max(value, 1)));
  return /** @type {number} */ (
    [2, 4, 6, 8, 10].map((factor) => factor * magnitude).find((candidate) => candidate >= value));
}

// Returns the steps that have data, the ticks, and functions between steps, times and x coordinates. The axis always
// covers the whole range. A step's value is drawn at its middle.
/** @param {Api.GroupTraffic} history */
function timeAxis({ start_time: startTime, step, recorded_since_time: since, total }) {
  const start = Date.parse(/** @type {string} */ (startTime));
  const [stepMs, count] = [parseFloat(step) * 1000, total.sessions.length];
  const [span, last] = [count * stepMs, count - 1];
  /** @param {string | undefined} time */
  const stepAt = (time) => Math.min(last, Math.floor((Date.parse(/** @type {string} */ (time)) - start) / stepMs));
  const first = Math.max(0, stepAt(since) || 0);
  const steps = Array.from({ length: count - first }, (_, offset) => first + offset);
  /** @param {number} at */
  const time = (at) => start + at * stepMs;
  const tickMinutes = TICK_MINUTES.find((minutes) => span <= MAX_TICK_GAPS * minutes * 60_000)
    ?? TICK_MINUTES[TICK_MINUTES.length - 1];
  /** @param {Date} date */
  const isRound = (date) => !date.getSeconds() && (60 * date.getHours() + date.getMinutes()) % tickMinutes === 0;
  return {
    steps, first, last, stepAt,
    ticks: Array.from({ length: count + 1 }, (_, at) => new Date(time(at))).filter(isRound),
    /** @param {number} at */
    x: (at) => 100 * (at + 0.5) / count,
    /** @param {Date} date */
    xOfTime: (date) => Math.min(100, 100 * (date.getTime() - start) / span),
    /** @param {number} share */
    stepAtShare: (share) => Math.floor(share * count),
    /** @param {number} at */
    stepLabel: (at) => (span > HOUR_MS ? dayClock : exactClock).format(time(at)),
  };
}

/** @param {ChartSeries[]} series @param {Axis} axis @param {number} max */
function areas(series, { steps, first, last, x }, max) {
  /** @param {number} value */
  const y = (value) => (100 - 100 * value / max).toFixed(2);
  // The first and last values extend to the edges of their steps.
  const xs = [[x(first - 0.5), first], ...steps.map((at) => [x(at), at]), [100, last]];
  /** @param {number} count */
  const outline = (count) => xs.map(([left, at]) => `${left.toFixed(2)},${y(stackHeight(series.slice(0, count), at))}`);
  // Lower layers are drawn last, so that a series without traffic does not paint over the line below it.
  return series.map(({ color }, layer) => svg('g', { class: `area ${color}` },
    svg('polygon', { points: [...outline(layer + 1), ...outline(layer).reverse()].join(' ') }),
    svg('polyline', { points: outline(layer + 1).join(' ') }))).reverse();
}

/** @param {ChartSeries[]} series @param {number} at */
const stackHeight = (series, at) => series.reduce((sum, { values }) => sum + values[at], 0);

// Keeps the most serious of the markers that would overlap.
/** @param {Api.Marker[]} markers @param {Axis} axis */
function visibleMarkers(markers, axis) {
  const kinds = Object.keys(EVENTS);
  /** @type {ShownMarker[]} */
  const shown = [];
  const candidates = markers.filter(({ kind, time }) => EVENTS[kind]?.label && axis.stepAt(time) >= axis.first);
  for (const marker of candidates.sort((a, b) => kinds.indexOf(a.kind) - kinds.indexOf(b.kind))) {
    const x = axis.xOfTime(new Date(/** @type {string} */ (marker.time)));
    if (shown.every((other) => Math.abs(other.x - x) >= MARKER_GAP)) shown.push({ ...EVENTS[marker.kind], marker, x });
  }
  return shown;
}

/** @param {ShownMarker} shown */
function markerLine({ kind, marker, x }) {
  const symbol = icon(kind);
  const frame = { x: -8, y: -20, width: 16, height: 16 };
  for (const [name, value] of Object.entries(frame)) symbol.setAttribute(name, String(value));
  return svg('svg', { class: `marker ${kind}`, x: percent(x), 'data-marker': marker.kind },
    svg('title', {}, eventText(marker)), svg('line', { y1: -3, y2: '100%' }), symbol);
}

// Returns the event handlers that show the values of the step under the pointer, or of one chosen with the arrow keys.
/** @param {Axis} axis @param {(step: number) => Child} describe */
function readoutHandlers(axis, describe) {
  const hide = () => document.querySelector('.readout')?.remove();
  /** @param {Plot} plot @param {number} wanted */
  function show(plot, wanted) {
    plot.step = Math.max(axis.first, Math.min(axis.last, wanted));
    const readout = document.querySelector('.readout') ?? el('div', { class: 'readout', role: 'status' });
    readout.replaceChildren(el('div', { class: axis.x(plot.step) > 50 && 'before' }, describe(plot.step)));
    if (!readout.isConnected) document.getElementById('page').append(readout);
    const { left, top, width, height } = plot.getBoundingClientRect();
    const x = scrollX + left + width * axis.x(plot.step) / 100;
    Object.assign(/** @type {HTMLElement} */ (readout).style,
      { left: `${x}px`, top: `${scrollY + top}px`, height: `${height}px` });
  }
  return {
    /** @param {EventOn<Plot, PointerEvent>} event */
    onpointermove({ currentTarget: plot, clientX }) {
      const { left, width } = plot.getBoundingClientRect();
      show(plot, axis.stepAtShare((clientX - left) / width));
    },
    /** @param {EventOn<Plot, KeyboardEvent>} event */
    onkeydown({ currentTarget: plot, key }) {
      const move = { ArrowLeft: -1, ArrowRight: 1 }[key];
      if (move) show(plot, (plot.step ?? axis.last + 1) + move);
      else hide();
    },
    onpointerleave: hide,
    onblur: hide,
  };
}

// A panel with a chart of `history`, a traffic response of the API.
// Each of `series` is { name, color, values, current }.
/**
 * @param {string} title
 * @param {Api.GroupTraffic} history
 * @param {ChartSeries[]} series
 * @param {(value: number) => string} format
 */
export function chartCard(title, history, series, format) {
  const axis = timeAxis(history);
  const peak = Math.max(...axis.steps.map((at) => stackHeight(series, at)));
  const max = axisMaximum(peak);
  const markers = visibleMarkers(history.markers, axis);
  /** @param {number} at */
  const eventsAt = (at) => history.markers.filter(({ time }) => axis.stepAt(time) === at).map(eventText).reverse();
  /** @param {ChartSeries} series @param {number} value */
  const key = ({ name, color }, value) =>
    el('li', { class: color, 'data-series': name, 'data-value': value },
      el('span', {}, name), el('strong', {}, format(value)));
  /** @param {number} at */
  const describe = (at) => [
    el('strong', {}, axis.stepLabel(at)),
    el('ul', { class: 'legend' }, series.map((one) => key(one, one.values[at])).reverse()),
    eventsAt(at).map((text) => el('p', { class: 'soft' }, text)),
  ];
  async function showTable() {
    const { closeButton, openDialog } = await import('./dialog.js');
    /** @type {Column<{id: number}>[]} */
    const columns = series.map(({ name, values }) => [name, ({ id }) => format(values[id]), 'number']);
    openDialog(title, table(title, [
      [t`Time`, ({ id }) => axis.stepLabel(id)],
      ...columns,
      [t`Events`, ({ id }) => eventsAt(id).join(', ')],
    ], axis.steps.map((id) => ({ id })).reverse()), closeButton(t`Done`)).classList.add('wide');
  }
  const label = t`${title}, peak ${format(peak)}. Use the left and right arrow keys to read the values.`;
  const handlers = readoutHandlers(axis, describe);
  const plot = svg('svg', { class: 'plot', role: 'img', 'aria-label': label, tabindex: 0, ...handlers },
    [0, 0.5, 1].map((share) => svg('svg', { y: percent(100 - 100 * share) },
      svg('line', { class: 'grid', x2: '100%' }),
        svg('text', { x: -8, y: 4, 'text-anchor': 'end' }, format(max * share)))),
    axis.ticks.map((date) => svg('svg', { class: 'tick', x: percent(axis.xOfTime(date)), y: '100%' },
      svg('line', { class: 'grid', y2: 5 }), svg('text', { y: 18, 'text-anchor': 'middle' }, clock.format(date)))),
    svg('svg', { viewBox: '0 0 100 100', preserveAspectRatio: 'none' }, areas(series, axis, max)),
    !peak && svg('text', { x: '50%', y: '30%', 'text-anchor': 'middle' }, t`No traffic in this period`),
    markers.map(markerLine));
  const since = /** @type {string} */ (history.recorded_since_time);
  const markerKeys = [...new Map(markers.map(({ label: text, kind }) => [text, kind]))];
  return card({ title, actions: actionButton(t`View data`, showTable, { kind: 'ghost', subject: title }) },
    el('div', { class: format(max).length > 4 ? 'chart long-labels' : 'chart' }, plot),
    el('ul', { class: 'legend', 'aria-label': title }, series.map((one) => key(one, one.current))),
    markers.length > 0 && el('div', { class: 'row marker-keys' },
      markerKeys.map(([text, kind]) => el('small', { class: kind }, icon(kind), text))),
    axis.first > 0 && el('p', {}, el('small', {},
      t`No data before ${clock.format(new Date(since))}, when the gateway started.`)));
}
