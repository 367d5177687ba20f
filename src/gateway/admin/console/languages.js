// Translations by language. Each key is the English text, with {0} and {1} as placeholders.
// Missing entries fall back to English.
// For example:
//   de: { 'Delete {0}?': '{0} löschen?' },

/** @type {Record<string, Record<string, string>>} */
export const LANGUAGES = { en: {} };
