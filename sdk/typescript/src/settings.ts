// How to reach a gateway, from options or from the environment variables that the CLI reads.

import { readFileSync } from 'node:fs';
import { createSecureContext, type SecureContext } from 'node:tls';
import { getProxyForUrl } from 'proxy-from-env';

export interface WarrenOptions {
  /** The gateway's URL. Defaults to `WARREN_API`. */
  url?: string;
  /** An API token, or `@FILE`. Defaults to `WARREN_TOKEN`. */
  token?: string;
  /** The gateway's CA certificate. Defaults to `WARREN_CA`, and then to the CA certificates of Node.js. */
  caFile?: string;
  /** An `http://` proxy, or `''` for none. By default, `HTTPS_PROXY` and `NO_PROXY` apply. */
  proxy?: string;
  /** How long to wait for a connection or a response, in each attempt. Defaults to 35 seconds. */
  timeoutMs?: number;
  /** How often to repeat a request after a temporary failure. A change is applied only once. Defaults to 3. */
  maxRetries?: number;
  /** Receives the failures that are not thrown, such as that of a forwarded connection. Defaults to `console`. */
  logger?: { warn(message: string): void };
}

export interface Settings extends Required<Pick<WarrenOptions, 'timeoutMs' | 'maxRetries' | 'logger'>> {
  url: URL;
  proxy: URL | undefined;
  secureContext: SecureContext;
  /** Returns the header's value. A token file is read each time, so that the token can be replaced. */
  authorization(): string;
}

export function resolveSettings(options: WarrenOptions): Settings {
  const { url = process.env.WARREN_API, token = process.env.WARREN_TOKEN, caFile = process.env.WARREN_CA } = options;
  if (!url?.startsWith('https://')) throw new TypeError("the gateway's https:// URL is required; pass `url` or set WARREN_API");
  if (!token) throw new TypeError('a token is required; pass `token` or set WARREN_TOKEN');
  const { proxy = getProxyForUrl(url), timeoutMs = 35_000, maxRetries = 3, logger = console } = options;
  if (proxy && !proxy.startsWith('http://')) throw new TypeError('only http:// proxies are supported; check `proxy` or HTTPS_PROXY');
  return {
    url: new URL(url),
    proxy: proxy ? new URL(proxy) : undefined,
    secureContext: createSecureContext(caFile ? { ca: readFileSync(caFile) } : {}),
    authorization: () => `Bearer ${(token.startsWith('@') ? readFileSync(token.slice(1), 'utf8') : token).trim()}`,
    timeoutMs,
    maxRetries,
    logger,
  };
}
