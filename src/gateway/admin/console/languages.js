// Translations, by language. A key is the English text, with {0}, {1} where values stand. What is missing stays English:
//   de: { 'Delete {0}?': '{0} löschen?' },

export const LANGUAGES = { en: {} };
