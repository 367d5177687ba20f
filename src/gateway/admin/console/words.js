// The pages' own texts, in the first language of the browser that there is.

import { LANGUAGES } from './languages.js';

const language = navigator.languages.flatMap((tag) => [tag, tag.split('-')[0]]).find((tag) => Object.hasOwn(LANGUAGES, tag)) ?? 'en';

// For a text that is known only at run time, such as a state.
export function translated(english) {
  const text = LANGUAGES[language][english];
  return typeof text === 'string' ? text : english;
}

// t`Delete ${name}?`
export function t(parts, ...values) {
  const english = parts.reduce((text, part, number) => `${text}{${number - 1}}${part}`);
  return translated(english).replace(/\{(\d+)\}/g, (_, number) => values[number]);
}

document.documentElement.lang = language;
for (const node of document.querySelectorAll('header :is(nav a, button, span)')) node.textContent = translated(node.textContent);
document.querySelector('nav')?.setAttribute('aria-label', t`Main`);
