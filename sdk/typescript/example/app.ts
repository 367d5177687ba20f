// A multi-tenant application that queries each customer's private database. See docs/guides/embed.md.

import { readFileSync, writeFileSync } from 'node:fs';
import { text } from 'node:stream/consumers';
import pg from 'pg';
import { SiteKey, Warren } from 'warren-sdk';

const warren = new Warren(); // Reads WARREN_API, WARREN_TOKEN and WARREN_CA.

async function signUp(tenant: string) {
  const customer = await warren.customers.create({ name: tenant });
  const group = await warren.groups.create({ name: 'site', customer: customer.id, expected_agents: 1 });
  const token = await warren.tokens.create({ group: group.id, max_uses: 1, site_key_placeholder: true });
  const siteKey = SiteKey.generate();
  // This file stands for a row in your database. It holds no secret.
  writeFileSync(`${tenant}.json`, JSON.stringify({ customer: customer.id, group: group.id, publicKey: siteKey.publicKey }));
  const { instructions, command } = token.install.linux;
  console.log(`${instructions}\n${command.replace('<SITE_KEY>', siteKey.text)}`);
  await warren.waitForAgent(group.id);
  console.log('Agent connected.');
}

async function addDatabase(tenant: string, target: string, database: string, user: string) {
  const { group, publicKey } = JSON.parse(readFileSync(`${tenant}.json`, 'utf8'));
  const value = (await text(process.stdin)).replace(/\r?\n$/, '');
  await warren.setSecret(group, 'db', { value, publicKey, policy: { for: [target], use: ['database'] } });
  const postgres = { user, password: { secret: 'db' }, database };
  await warren.resources.create(group, { name: 'db', type: 'postgres', target, postgres });
  for (const probe of (await warren.resources.test(group, 'db')).results) {
    console.log('Connection test:', probe.message || probe.result);
  }
}

async function execute(tenant: string, query: string) {
  const { customer, group } = JSON.parse(readFileSync(`${tenant}.json`, 'utf8'));
  await using lease = await warren.lease(`${group}/db`, { customer, ttlSeconds: 60 });
  const { host, port, user, password, database } = lease;
  const client = new pg.Client({ host, port, user, password, database, ssl: { ca: warren.ca, host } });
  client.on('error', () => {}); // Otherwise, a reset ends the process. The query fails too.
  await client.connect();
  try {
    console.log(JSON.stringify((await client.query({ text: query, rowMode: 'array' })).rows));
  } finally {
    await client.end();
  }
}

const commands: Record<string, (...args: string[]) => Promise<void>> = { 'sign-up': signUp, 'add-database': addDatabase, execute };
const [name = '', ...args] = process.argv.slice(2);
if (commands[name]?.length === args.length) {
  await commands[name](...args);
} else {
  console.error('usage: sign-up TENANT | add-database TENANT HOST:PORT DATABASE USER <PASSWORD | execute TENANT QUERY');
  process.exitCode = 2;
}
