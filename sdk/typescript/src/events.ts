// Follows the list of lifecycle events by cursor.

import { setTimeout as sleep } from 'node:timers/promises';
import { ApiError, isTransient, messageOf } from './errors.js';
import type { LifecycleEvent, ListLifecycleEvents } from './generated/types.js';
import type { Settings } from './settings.js';
import { backoffMs } from './transport.js';

const POLL_INTERVAL_MS = 1000;

interface Source {
  listAfter(after: string): Promise<ListLifecycleEvents>;
  logger: Settings['logger'];
  signal?: AbortSignal;
}

export async function* follow(source: Source, after: string): AsyncGenerator<LifecycleEvent, void> {
  // This request is not repeated indefinitely, because a wrong URL or CA must not look like a lack of events.
  let page = await source.listAfter(after);
  for (;;) {
    for (const event of page.events) {
      after = event.id;
      yield event;
    }
    if (!page.next_page_token) await sleep(POLL_INTERVAL_MS, undefined, { signal: source.signal });
    page = await listUntilAnswered(source, after);
  }
}

async function listUntilAnswered({ listAfter, logger, signal }: Source, after: string): Promise<ListLifecycleEvents> {
  for (let failures = 0; ; failures++) {
    try {
      return await listAfter(after);
    } catch (error) {
      const isServerError = error instanceof ApiError && error.status >= 500;
      if (!isServerError && !isTransient(error)) throw error;
      logger.warn(`Warren: failed to list events, retrying: ${messageOf(error)}`);
    }
    await sleep(backoffMs(failures), undefined, { signal });
  }
}
