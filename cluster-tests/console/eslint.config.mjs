// The linter's rules for the console and the agent's status page.

import js from '@eslint/js';

const rules = {
  eqeqeq: ['error', 'smart'],
  'no-undef': 'off', // The type check knows the browser's globals.
  'no-unused-vars': ['error', { argsIgnorePattern: '^_' }],
  'prefer-const': 'error',
};

export default [js.configs.recommended, { rules }];
