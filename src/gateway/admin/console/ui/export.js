// Saves every page of a filtered list as a CSV or JSON file.

import { actionButton, showNotice } from '../dom.js';
import { download, toast } from './layout.js';
import { query } from '../router.js';
import { t } from '../i18n.js';

/**
 * @template Row
 * @typedef {(pageToken: string, filters: PageQuery) => Promise<{rows: Row[], next: string}>} FetchPage
 */

const MAX_ROWS = 10_000;
// Where a spreadsheet may see the start of a formula. In some locales it splits cells at semicolons or tabs, and then
// ignores the quotes around a field (see "CSV Injection" by OWASP).
const FORMULA_START = /(?<=^|[;\t\r\n])(?=[ "]*[=+\-@＝＋－＠])|^(?=[\t\r\n])/g;
// Without a byte order mark, Excel does not read the file as UTF-8.
const BYTE_ORDER_MARK = '\ufeff';

// Returns the buttons "Export CSV" and "Export JSON". `fetchPage(pageToken, filters)` returns { rows, next }, where
// `filters` is the page's query at the time of the click. Each of `columns` is [CSV heading, function of a row].
/** @template Row @param {{name: string, columns: CsvColumn<Row>[], fetchPage: FetchPage<Row>}} options */
export function exportButtons({ name, columns, fetchPage }) {
  const limit = MAX_ROWS.toLocaleString();
  /** @param {string} label @param {string} extension @param {string} type @param {(rows: Row[]) => string} format */
  const button = (label, extension, type, format) => {
    const element = actionButton(label, async () => {
      const { rows, isComplete } = await fetchRows(fetchPage, query());
      download(`warren-${name}-${new Date().toISOString().slice(0, 10)}.${extension}`, format(rows), type);
      if (isComplete) toast(t`Rows exported: ${rows.length.toLocaleString()}`);
      else showNotice(t`The file has only the newest ${limit} rows. Narrow the time range to export the rest.`);
    });
    element.title = t`Exports up to ${limit} rows that match the filters`;
    return element;
  };
  return [
    button(t`Export CSV`, 'csv', 'text/csv', (rows) => toCsv(columns, rows)),
    button(t`Export JSON`, 'json', 'application/json', (rows) => `${JSON.stringify(rows, null, 2)}\n`),
  ];
}

/** @template Row @param {FetchPage<Row>} fetchPage @param {PageQuery} filters */
async function fetchRows(fetchPage, filters) {
  const rows = [];
  let token = '';
  // One more row than the limit tells whether anything is left out.
  do {
    const page = await fetchPage(token, filters);
    rows.push(...page.rows);
    token = page.next;
  } while (token && rows.length <= MAX_ROWS);
  return { rows: rows.slice(0, MAX_ROWS), isComplete: rows.length <= MAX_ROWS };
}

// Formats rows as in RFC 4180. An apostrophe makes a spreadsheet treat a formula as text.
/** @template Row @param {CsvColumn<Row>[]} columns @param {Row[]} rows */
function toCsv(columns, rows) {
  /** @param {unknown} value */
  const quote = (value) => `"${String(value ?? '').replace(FORMULA_START, "'").replaceAll('"', '""')}"`;
  const lines = [columns.map(([heading]) => heading), ...rows.map((row) => columns.map(([, cell]) => cell(row)))];
  return BYTE_ORDER_MARK + lines.map((cells) => `${cells.map(quote).join(',')}\r\n`).join('');
}
