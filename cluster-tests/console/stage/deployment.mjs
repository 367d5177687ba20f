// A realistic deployment on loopback addresses: gateways, and five sites of four customers.

import { randomUUID } from 'node:crypto';
import { mkdirSync, readFileSync, writeFileSync } from 'node:fs';
import { request } from 'node:https';
import { json } from 'node:stream/consumers';
import { hostName, newAddress, path, run, start, waitFor, withHostNames } from './host.mjs';
import { browse, holdConnections, runQueries, startPostgres, startTcpService, startWebApp } from './services.mjs';

const WARREN = process.env.WARREN ?? new URL('../../../target/debug/warren', import.meta.url).pathname;
const PASSWORD = 'correct horse battery staple';
const CUSTOMERS = { acme: 'Acme Manufacturing', contoso: 'Contoso Health', globex: 'Globex', initech: 'Initech' };
// Each resource is NAME: [type, host, port, load].
const SITES = {
  'acme/ohio-plant': {
    title: 'Columbus, Ohio',
    agents: ['ohio-1', 'ohio-2', 'ohio-3'],
    resources: {
      orders: ['postgres', 'orders-db.acme.internal', 5432, 0.3],
      erp: ['http', 'erp.acme.internal', 8080, 2],
      mqtt: ['tcp', 'broker.acme.internal', 1883, 30],
      historian: ['tcp', 'historian.acme.internal', 4840, 12],
      invoices: ['folder'],
    },
  },
  'acme/rotterdam': {
    title: 'Rotterdam warehouse',
    agents: ['rtm-1', 'rtm-2', 'rtm-3'],
    resources: { scanners: ['tcp', 'wms.acme.internal', 7000, 10] },
  },
  'contoso/clinic': {
    title: 'Seattle clinic',
    agents: ['clinic-1'],
    resources: { records: ['postgres', 'records.contoso.internal', 5432, 0.1] },
  },
  'globex/headquarters': {
    title: 'Cypress Creek',
    agents: ['hq-1'],
    resources: { billing: ['postgres', 'billing.globex.internal', 5432, 0.1] },
  },
  'initech/austin': {
    title: 'Austin office',
    agents: ['austin-1'],
    resources: { reports: ['http', 'reports.initech.internal', 8080, 0.5] },
  },
};

// Returns the API path of a group, or of something in it.
export const groupPath = (group, ...rest) => ['groups', encodeURIComponent(group), ...rest].join('/');

export class Deployment {
  gateways = [];
  agents = new Map();
  // The connection URL that the client of each database uses, by GROUP/RESOURCE.
  databaseUrls = new Map();
  #clients = [];

  // Starts everything, and returns once all groups are healthy and traffic is flowing.
  static async start(gatewayCount) {
    const deployment = new Deployment();
    await deployment.#startGateways(gatewayCount);
    for (const [name, title] of Object.entries(CUSTOMERS)) {
      await deployment.api('POST', 'customers', { name, display_name: title });
    }
    for (const [group, site] of Object.entries(SITES)) await deployment.#startSite(group, site);
    await waitFor('healthy groups', async () =>
      (await deployment.api('GET', 'groups')).groups.every(({ state }) => state === 'healthy'));
    for (const group of Object.keys(SITES)) await deployment.#waitForVoters(group);
    deployment.#clients.forEach((startClient) => startClient());
    return deployment;
  }

  // Calls the REST API as the admin. On a busy machine, a group can lose its leader for a moment, so this retries.
  async api(method, resource, body) {
    const headers = { authorization: `Bearer ${this.token}`, 'content-type': 'application/json' };
    if (method === 'POST') headers['idempotency-key'] = randomUUID();
    const options = { method, headers, ca: readFileSync(this.ca), agent: false };
    const { status, payload } = await waitFor(`${method} ${resource}`, async () => {
      const response = await new Promise((resolve, reject) => {
        request(`${this.url}/v1/${resource}`, options, resolve).on('error', reject).end(JSON.stringify(body));
      });
      const result = { status: response.statusCode, payload: await json(response).catch(() => ({})) };
      if (result.status >= 500) throw new Error(result.payload.detail);
      return result;
    });
    if (status >= 300) throw new Error(`${method} ${resource}: ${payload.detail}`);
    return payload;
  }

  async #startGateways(count) {
    this.postgres = await startPostgres();
    this.postgres.sql('create database warren');
    const sharedStore = ['--store', `postgres://postgres@${this.postgres.address}/warren?sslmode=disable`];
    for (let number = 1; number <= count; number += 1) {
      const name = `gateway-${number}`;
      const address = newAddress();
      start(name, [WARREN, 'gateway', '--data-dir', path(name), '--ready-file', path(`${name}.json`),
        '--listen', '127.0.0.1:0', '--ingress-host', address, '--metrics', `${address}:9090`,
        '--operator-key-file', path('operator.key'), ...(count > 1 ? sharedStore : [])]);
      this.gateways.push({ address, ...await waitFor(name, () => JSON.parse(readFileSync(path(`${name}.json`)))) });
    }
    this.url = this.gateways[0].url;
    this.ca = path('gateway-1/ca.pem');
    this.token = readFileSync(path('gateway-1/admin.token'), 'utf8').trim();
    writeFileSync(path('site.key'), run([WARREN, 'site-key', 'new']), { mode: 0o600 });
    mkdirSync(path('invoices'));
    writeFileSync(path('agent.yaml'), `folders: {invoices: {path: ${path('invoices')}}}`);
  }

  // Starts or restarts an agent. Only a new agent needs a registration token.
  startAgent(name, token) {
    const command = [WARREN, 'agent', '--name', name, '--data-dir', path(name), '--config', path('agent.yaml'),
      ...this.gateways.flatMap(({ url }) => ['--gateway', url]), '--ca', this.ca, '--proxy', 'none',
      '--egress-allow', '*', '--raft-profile', 'wan', '--tunnels', String(this.gateways.length),
      // One agent has no peer port, so that the topology shows a relayed link.
      '--peer-listen', name === 'rtm-3' ? 'off' : '127.0.0.1:0',
      '--site-key', path('site.key'), ...(token ? ['--token', token] : [])];
    this.agents.set(name, start(name, withHostNames(command)));
  }

  #setSecret(group, name, target) {
    const command = [WARREN, 'secrets', 'set', name, '--group', group, '--for', target,
      '--site-key', path('site.key'), '--api', this.url, '--ca', this.ca, '--token', this.token];
    return waitFor('the secret', () => run(command, { input: PASSWORD }) || true);
  }

  // Creates a caller for a database, and makes the database's client use it.
  async useCaller(name, resource, ttl) {
    const { endpoints } = await this.api('POST', 'callers', { name, allow: [resource], ttl });
    this.databaseUrls.set(resource, endpoints[0].url.replace(/\?.*/, ''));
  }

  async #startSite(group, { title, agents, resources }) {
    const [customer, name] = group.split('/');
    await this.api('POST', 'groups', { name, customer, display_name: title, expected_agents: agents.length });
    const { token } = await this.api('POST', 'tokens', { group, max_uses: agents.length, allow_relay: true });
    for (const [count, agent] of agents.entries()) {
      this.startAgent(agent, token);
      await waitFor(agent, async () => {
        const { members, quorum } = await this.api('GET', groupPath(group, 'status'));
        return quorum && members.filter(({ status }) => status === 'active').length > count;
      });
    }
    for (const entry of Object.entries(resources)) await this.#addResource(group, ...entry);
  }

  // A new agent is a learner at first. A group of two voters would recover from a staged loss of quorum by itself.
  #waitForVoters(group) {
    return waitFor(`the voters of ${group}`, async () => {
      const { members } = await this.api('GET', groupPath(group, 'status'));
      return members.every(({ role }) => ['leader', 'voter'].includes(role));
    });
  }

  async #addResource(group, name, [type, host, port, load]) {
    const create = (settings) => this.api('POST', groupPath(group, 'resources'), { name, type, ...settings });
    if (type === 'folder') return create({ folder: { name } });
    if (type === 'postgres') {
      const target = `${hostName(host, this.postgres.address)}:${port}`;
      this.postgres.sql(`create database ${name}`);
      this.postgres.sql(`create role ${name}_app login password '${PASSWORD}'`);
      await this.#setSecret(group, `${name}-password`, target);
      const password = { secret: `${name}-password` };
      await create({ target, postgres: { user: `${name}_app`, database: name, password } });
      await this.useCaller(`${name}-sync`, `${group}/${name}`);
      return this.#clients.push(() => runQueries(() => this.databaseUrls.get(`${group}/${name}`), load));
    }
    const address = await (type === 'http' ? startWebApp : startTcpService)(port);
    const { listen } = await create({ target: `${hostName(host, address)}:${port}` });
    const anyGateway = () => this.gateways[Math.floor(Math.random() * this.gateways.length)];
    const endpoint = () => ({ host: anyGateway().address, port: listen.split(':').at(-1) });
    return this.#clients.push(() => (type === 'http' ? browse : holdConnections)(endpoint, load));
  }
}
