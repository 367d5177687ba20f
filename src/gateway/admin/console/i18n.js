// Translates the user interface into the first supported browser language.

import { LANGUAGES } from './languages.js';

const preferred = navigator.languages.flatMap((tag) => [tag, tag.split('-')[0]]);
const language = preferred.find((tag) => Object.hasOwn(LANGUAGES, tag)) ?? 'en';

// Translates a string that is known only at run time, such as a status.
/** @param {string} english */
export function translate(english) {
  const text = LANGUAGES[language][english];
  return typeof text === 'string' ? text : english;
}

// A template tag that translates a literal, as in t`Delete ${name}?`.
/** @param {TemplateStringsArray} parts @param {...(string | number | undefined)} values */
export function t(parts, ...values) {
  const english = parts.reduce((text, part, index) => `${text}{${index - 1}}${part}`);
  return translate(english).replace(/\{(\d+)\}/g, (_, index) => /** @type {string} */ (values[index]));
}

document.documentElement.lang = language;
for (const node of document.querySelectorAll('header span')) node.textContent = translate(node.textContent);
