// The client: the generated operations, and the tasks that take more than one request.

import { setTimeout as sleep } from 'node:timers/promises';
import { NotFoundError, WaitTimeoutError, apiError, isTransient, messageOf, type TunnelError } from './errors.js';
import { follow } from './events.js';
import { Api } from './generated/api.js';
import type { GroupStatus, LifecycleEvent, Secret } from './generated/types.js';
import { LocalPort } from './local-port.js';
import { seal, type Policy } from './secrets.js';
import { resolveSettings, type WarrenOptions } from './settings.js';
import { Transport } from './transport.js';

const POLL_INTERVAL_MS = 500;
const BEFORE_ALL_EVENTS = `evt_${'0'.repeat(32)}`;

export interface LeaseOptions {
  /** If set, the lease fails unless the resource belongs to this customer. */
  customer?: string;
  /** When the lease expires, even if this process dies or still uses it. Defaults to 300. */
  ttlSeconds?: number;
  /** A unique caller name, such as your execution's ID. Defaults to a random one. */
  name?: string;
  /** The CIDR ranges that can connect to the dedicated port. */
  allowedNetworks?: string[];
  /** Listen on 127.0.0.1 and forward through the gateway's HTTPS port, instead of opening a dedicated port there. */
  localPort?: boolean;
}

/** Where and how one execution connects to a resource. */
export interface Lease extends AsyncDisposable {
  readonly host: string;
  readonly port: number;
  /** Empty for a TCP resource. */
  readonly user: string;
  /** The caller's token, which stops working with the lease. It is not the site's password. */
  readonly password: string;
  /** The resource's default database, if it has one. */
  readonly database: string;
  /** A connection URL that includes the password. Empty for a local port. */
  readonly url: string;
  /** The caller's name in session records and the audit log. */
  readonly caller: string;
  /** Why the most recent failed connection to the local port was reset. */
  readonly lastError: TunnelError | undefined;
  /** Closes the endpoint and its connections. A failure is logged, and the lease then ends when it expires. */
  release(): Promise<void>;
}

export interface EventFilter {
  customer?: string;
  group?: string;
  type?: string;
  /** Start after the event with this ID, instead of when the iteration starts. */
  after?: string;
  signal?: AbortSignal;
}

/**
 * A client of the admin API. Create one and share it.
 *
 * Each operation is a method, such as `warren.groups.create({ name: 'plant' })`. It returns the response, or throws
 * `ApiError` or `TransportError`.
 */
export class Warren extends Api {
  readonly #transport: Transport;

  constructor(options: WarrenOptions = {}) {
    const transport = new Transport(resolveSettings(options));
    super(transport);
    this.#transport = transport;
  }

  /** The PEM-encoded CA certificates that this client trusts, for a database driver. */
  get ca(): string[] {
    return this.#transport.settings.ca;
  }

  /**
   * Waits until the group accepts config changes and one of its agents accepts sessions.
   *
   * @throws {WaitTimeoutError} That did not happen within `timeoutMs`, which defaults to 10 minutes.
   */
  async waitForAgent(group: string, options: { timeoutMs?: number; signal?: AbortSignal } = {}): Promise<GroupStatus> {
    const { timeoutMs = 600_000, signal } = options;
    for (const deadline = performance.now() + timeoutMs; ; await sleep(POLL_INTERVAL_MS, undefined, { signal })) {
      let problem;
      try {
        const status = await this.groups.getStatus(group, { signal });
        if (status.quorum && status.members.some((agent) => ['active', 'degraded'].includes(agent.status))) return status;
        problem = status.message;
      } catch (error) {
        if (!isTransient(error)) throw error;
        problem = error.message;
      }
      if (performance.now() >= deadline) {
        throw new WaitTimeoutError(`no agent of \`${group}\` became ready within ${timeoutMs / 1000} seconds: ${problem}`);
      }
    }
  }

  /**
   * Seals a value with its policy and stores it. The gateway sees only ciphertext.
   *
   * `publicKey` is the public site key. Take it from your own records, because a compromised gateway could report a
   * key of its own.
   */
  async setSecret(group: string, name: string, secret: { value: string | Uint8Array; publicKey: string; policy: Policy }): Promise<Secret> {
    const { id: groupId } = await this.groups.get(group);
    return this.secrets.set(group, name, { sealed_value: await seal({ ...secret, groupId, name }) });
  }

  /**
   * Provides an endpoint for one resource, which is `GROUP_ID/RESOURCE`. `CUSTOMER/GROUP/RESOURCE` also works, but
   * names can be reused.
   *
   * Declare the result with `await using`, or call `withLease` instead, so that it is always released.
   */
  async lease(resource: string, options: LeaseOptions = {}): Promise<Lease> {
    const { customer, ttlSeconds = 300, name, allowedNetworks, localPort = false } = options;
    if (!(ttlSeconds >= 1)) throw new TypeError('`ttlSeconds` must be at least 1');
    if (resource.endsWith('*')) throw new TypeError('a lease is for exactly one resource');
    if (customer === '') throw new TypeError('`customer` must not be empty');
    const { caller, token, endpoints } = await this.leases.create({
      name,
      resource,
      customer,
      ttl: `${Math.round(ttlSeconds)}s`,
      dedicated_port: !localPort,
      allowed_networks: allowedNetworks,
    });
    let local: LocalPort | undefined;
    const release = async () => {
      await local?.close();
      await this.#releaseLease(caller.id);
    };
    try {
      const [endpoint] = endpoints;
      if (!endpoint) throw apiError(404, { reason: 'unknown_resource', detail: `resource \`${resource}\` not found` });
      const settings = { ...this.#transport.settings, authorization: () => `Bearer ${token}` };
      if (localPort) local = await LocalPort.open(settings, endpoint.resource, 0);
      const { host, port } = local ?? endpoint;
      const lease: Lease = {
        host,
        port,
        user: endpoint.user,
        database: endpoint.database,
        caller: caller.name,
        // As getters, these do not appear when a lease is printed with `console.log`.
        get password() {
          return token;
        },
        get url() {
          return local ? '' : endpoint.url;
        },
        get lastError() {
          return local?.lastError;
        },
        release,
        [Symbol.asyncDispose]: release,
      };
      // Structured loggers serialize their arguments. Spreading a lease into a driver's options must keep the password.
      const toJSON = () => ({ host, port, user: lease.user, database: lease.database, caller: lease.caller });
      return Object.defineProperty(lease, 'toJSON', { value: toJSON });
    } catch (error) {
      await release();
      throw error;
    }
  }

  /** Calls `use` with a lease, and releases the lease when the returned promise settles. */
  async withLease<T>(resource: string, options: LeaseOptions, use: (lease: Lease) => Promise<T>): Promise<T> {
    const lease = await this.lease(resource, options);
    try {
      return await use(lease);
    } catch (error) {
      // A client library reports only that its connection was reset.
      if (error instanceof Error && lease.lastError) error.cause ??= lease.lastError;
      throw error;
    } finally {
      await lease.release();
    }
  }

  /** Opens a local port to a resource with this client's own token, which can be a caller token. */
  forward(resource: string, { port = 0 }: { port?: number } = {}): Promise<LocalPort> {
    return LocalPort.open(this.#transport.settings, resource, port);
  }

  /** Yields lifecycle events in order, and continues without loss after an outage. */
  async *events({ customer, group, type, after, signal }: EventFilter = {}): AsyncGenerator<LifecycleEvent, void> {
    if (customer === '' || group === '') throw new TypeError('`customer` and `group` must not be empty');
    // A name stops resolving when its owner is deleted, and can then be reused.
    if (customer && !customer.startsWith('cus-')) customer = (await this.customers.get(customer, { signal })).id;
    if (group && !group.startsWith('grp-')) group = (await this.groups.get(group, { signal })).id;
    after ||= (await this.lifecycleEvents.list({ newest_first: true, page_size: 1 }, { signal })).events[0]?.id ?? BEFORE_ALL_EVENTS;
    const listAfter = (after: string) => this.lifecycleEvents.list({ customer, group, type, after }, { signal });
    yield* follow({ listAfter, logger: this.#transport.settings.logger, signal }, after);
  }

  /** Closes the connections to the API. Idle connections do not keep the process running. */
  close(): void {
    this.#transport.close();
  }

  async #releaseLease(id: string): Promise<void> {
    try {
      // Releasing by ID is idempotent, and a key would cost a round trip to the store.
      await this.leases.release(id, { idempotencyKey: '' });
    } catch (error) {
      if (error instanceof NotFoundError) return;
      // Throwing would hide the execution's own result.
      this.#transport.settings.logger.warn(`Warren: failed to release lease ${id}, which stays valid until it expires: ${messageOf(error)}`);
    }
  }
}
