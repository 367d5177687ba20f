// Compares and merges texts line by line.

/** @typedef {{start: number, end: number, lines: string[]}} Edit */

// Above this size of the comparison table, the differing part is reported as one replacement.
const MAX_TABLE_CELLS = 4_000_000;

// Returns the edits that turn the lines `before` into the lines `after`, in order. Each is { start, end, lines }, and
// replaces `before.slice(start, end)` with `lines`.
/** @param {string[]} before @param {string[]} after @returns {Edit[]} */
export function diffLines(before, after) {
  const shortest = Math.min(before.length, after.length);
  let [head, tail] = [0, 0];
  while (head < shortest && before[head] === after[head]) head += 1;
  while (head + tail < shortest && before.at(-1 - tail) === after.at(-1 - tail)) tail += 1;
  const [old, updated] = [before, after].map((lines) => lines.slice(head, lines.length - tail));
  if (old.length * updated.length > MAX_TABLE_CELLS) return [{ start: head, end: head + old.length, lines: updated }];
  const common = commonLengths(old, updated);
  const edits = [];
  /** @type {Edit | undefined} */
  let edit;
  for (let [i, j] = [0, 0]; i < old.length || j < updated.length;) {
    if (old[i] === updated[j]) {
      [i, j, edit] = [i + 1, j + 1, undefined];
      continue;
    }
    if (!edit) edits.push(edit = { start: head + i, end: head + i, lines: [] });
    if (j === updated.length || (i < old.length && common[i + 1][j] >= common[i][j + 1])) {
      i += 1;
      edit.end += 1;
    } else {
      edit.lines.push(updated[j]);
      j += 1;
    }
  }
  return edits;
}

// Combines two edited versions of the text `base`. Returns undefined if they change the same or adjacent lines.
/** @param {string} base @param {string} mine @param {string} theirs */
export function mergeTexts(base, mine, theirs) {
  let lines = base.split('\n');
  const edits = [mine, theirs].flatMap((text) => diffLines(lines, text.split('\n'))).sort((a, b) => b.start - a.start);
  if (edits.some((edit, index) => index > 0 && edit.end >= edits[index - 1].start)) return undefined;
  for (const edit of edits) lines = lines.slice(0, edit.start).concat(edit.lines, lines.slice(edit.end));
  return lines.join('\n');
}

// Cell [i][j] is the length of the longest common subsequence of `a.slice(i)` and `b.slice(j)`.
/** @param {string[]} a @param {string[]} b */
function commonLengths(a, b) {
  const table = Array.from({ length: a.length + 1 }, () => new Uint16Array(b.length + 1));
  for (let i = a.length - 1; i >= 0; i -= 1) {
    for (let j = b.length - 1; j >= 0; j -= 1) {
      table[i][j] = a[i] === b[j] ? table[i + 1][j + 1] + 1 : Math.max(table[i + 1][j], table[i][j + 1]);
    }
  }
  return table;
}
