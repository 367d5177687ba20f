// How to reach a gateway, from options or from the environment variables that the CLI reads.

import { existsSync, readFileSync } from 'node:fs';
import { createSecureContext, rootCertificates, type SecureContext } from 'node:tls';
import { getProxyForUrl } from 'proxy-from-env';

// Where Debian, Red Hat and macOS keep their CA certificates.
const SYSTEM_CA_FILES = ['/etc/ssl/certs/ca-certificates.crt', '/etc/pki/tls/certs/ca-bundle.crt', '/etc/ssl/cert.pem'];

export interface WarrenOptions {
  /** The gateway's URL. Defaults to `WARREN_API`. */
  url?: string;
  /** An API token, or `@FILE`. Defaults to `WARREN_TOKEN`. */
  token?: string;
  /** A CA certificate to trust in addition to the system's. Defaults to `WARREN_CA`. */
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
  ca: string[];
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
  const ca = readTrustedCas(caFile);
  return {
    url: new URL(url),
    proxy: proxy ? new URL(proxy) : undefined,
    ca,
    secureContext: createSecureContext({ ca }),
    authorization: () => `Bearer ${(token.startsWith('@') ? readFileSync(token.slice(1), 'utf8') : token).trim()}`,
    timeoutMs,
    maxRetries,
    logger,
  };
}

// Only the CLI can ask a gateway that has a public certificate for the one from its own CA, so trust both.
function readTrustedCas(caFile: string | undefined): string[] {
  const read = (file: string | undefined) => (file ? [readFileSync(file, 'utf8')] : []);
  const systemFile = process.env.SSL_CERT_FILE || SYSTEM_CA_FILES.find(existsSync);
  return [...read(caFile), ...read(process.env.NODE_EXTRA_CA_CERTS), ...(systemFile ? read(systemFile) : rootCertificates)];
}
