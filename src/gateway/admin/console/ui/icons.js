// Line icons on a 20 by 20 grid.

import { svg } from '../dom.js';

/** @param {number} x @param {number} y @param {number} r */
const circle = (x, y, r) => `M${x - r} ${y}a${r} ${r} 0 1 0 ${2 * r} 0a${r} ${r} 0 1 0 ${-2 * r} 0`;

/** @type {Record<string, string>} */
const PATHS = {
  overview: 'M3 3h6v8H3zM12 3h5v4h-5zM12 10h5v7h-5zM3 14h6v3H3z',
  groups: `${circle(10, 4.5, 2)}${circle(4.5, 15, 2)}${circle(15.5, 15, 2)}M9 6.5l-3.5 6.5M11 6.5l3.5 6.5M7 15h6`,
  agents: 'M6 6h8v8H6zM8.5 3v3M11.5 3v3M8.5 14v3M11.5 14v3M3 8.5h3M3 11.5h3M14 8.5h3M14 11.5h3',
  resources: 'M4 5c0-3 12-3 12 0s-12 3-12 0v10c0 3 12 3 12 0V5M4 10c0 3 12 3 12 0',
  locks: 'M4.5 9h11v8h-11zM7 9V6a3 3 0 0 1 6 0v3',
  updates: 'M10 3v10M6 9.5l4 4 4-4M4 17h12',
  sessions: 'M3 7h13l-3-3M17 13H4l3 3',
  callers: 'M3 4h14v12H3zM6 8l2.5 2L6 12M10.5 12.5H14',
  customers: 'M4 17V3h8v14M12 8h4v9M2.5 17h15M7 6.5h2M7 10h2M7 13.5h2',
  users: `${circle(10, 6.5, 3)}M4 17c0-7 12-7 12 0`,
  tokens: `${circle(6.5, 13.5, 3.5)}M9 11l7.5-7.5M14 6l2.5 2.5`,
  gateways: 'M3 3.5h14v5H3zM3 11.5h14v5H3zM6 6h1M6 14h1',
  webhooks: 'M17.5 2.5l-15 6 6 3 3 6zM17.5 2.5l-9 9',
  notifications: 'M3.5 14.5h13L15 12V8A5 5 0 0 0 5 8v4zM8.5 17.5h3',
  audit: 'M5 2.5h7l3.5 3.5v11.5H5zM8 9h4.5M8 13h4.5',
  help: `${circle(10, 10, 7.5)}M7.8 8a2.2 2.2 0 1 1 3.2 2c-.7.4-1 .7-1 1.3M10 14v.1`,
  menu: 'M3 5h14M3 10h14M3 15h14',
  more: `${circle(4.5, 10, 0.7)}${circle(10, 10, 0.7)}${circle(15.5, 10, 0.7)}`,
  copy: 'M7 7h10v10H7zM4 13H3V3h10v1',
  good: `${circle(10, 10, 7.5)}M6.5 10.3l2.5 2.4 4.5-5`,
  warn: 'M10 3l8 14H2zM10 8.5V12M10 14.5v.1',
  bad: `${circle(10, 10, 7.5)}M7.3 7.3l5.4 5.4M12.7 7.3l-5.4 5.4`,
  info: `${circle(10, 10, 7.5)}M10 9.5V14M10 6.5v.1`,
};

// A decorative icon in the current text color.
/** @param {string} name */
export const icon = (name) =>
  svg('svg', { class: 'icon', viewBox: '0 0 20 20', 'aria-hidden': 'true' }, svg('path', { d: PATHS[name] }));
