// Uses the API by the types that openapi-typescript has generated: `node client.js URL TOKEN`

import assert from 'node:assert/strict';
import createClient from 'openapi-fetch';
import type { paths } from './api.js';

const [baseUrl, token] = process.argv.slice(2);
const client = createClient<paths>({ baseUrl, headers: { authorization: `Bearer ${token}` } });

const made = await client.POST('/v1/groups', { body: { name: 'typescript' } });
assert.ok(made.data, made.error?.detail);
const group = await client.GET('/v1/groups/{group}', { params: { path: { group: made.data.id } } });
assert.deepEqual(group.data, made.data);

const at = { group: 'site', name: 'typescript' };
await client.POST('/v1/groups/{group}/resources', { params: { path: at }, body: { name: at.name, target: '127.0.0.1:9' } });
const shown = await client.GET('/v1/groups/{group}/resources/{name}', { params: { path: at } });
assert.equal(shown.data?.target, '127.0.0.1:9');
const params = { path: at, header: { 'If-Match': shown.response.headers.get('etag') ?? '' } };
const changed = await client.PATCH('/v1/groups/{group}/resources/{name}', { params, body: { description: 'changed' } });
assert.equal(changed.data?.description, 'changed');
const stale = await client.PATCH('/v1/groups/{group}/resources/{name}', { params, body: { policy: 'sticky' } });
assert.deepEqual([stale.response.status, stale.error?.reason], [412, 'revision_conflict']);

const { error } = await client.GET('/v1/groups/{group}', { params: { path: { group: 'nowhere' } } });
assert.deepEqual([error?.status, error?.reason], [404, 'unknown_group']);
console.log('typescript works');
