// A live list that the gateway filters and splits into pages.

import { pager } from '../dom.js';
import { liveView } from '../live.js';
import { query } from '../router.js';

const PAGE_SIZE = 50;

// Returns a live view of `url`. `parameters` maps the page's query to the request's, and `render` receives the
// response and whether any filter is set. Call the view's `restart` after a filter has changed.
/**
 * @template {PagedPath} Path
 * @param {Path} url
 * @param {(query: PageQuery) => QueryParams} parameters
 * @param {(page: ApiResponse<'get', Path>, isFiltered: boolean) => Child} render
 * @returns {PagedList}
 */
export function pagedList(url, parameters, render) {
  const pages = pager(() => view.refresh());
  /** @type {View} */
  const view = liveView(
    (read) => read(url, { ...parameters(query()), page_size: PAGE_SIZE, page_token: pages.token() }),
    (page) => [
      render(page, Object.values(parameters(query())).some(Boolean)),
      pages.buttons(/** @type {{next_page_token: string}} */ (page).next_page_token),
    ],
  );
  return Object.assign(view, { restart: pages.first });
}
