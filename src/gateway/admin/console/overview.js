export { show } from './groups.js';
