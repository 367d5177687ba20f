// Generates src/generated from ../openapi.json: the types with openapi-typescript, and a method for each operation.

import { mkdirSync, readFileSync, writeFileSync } from 'node:fs';
import openapiTypescript, { astToString } from 'openapi-typescript';

/** Arrays that describe a page, and are not its items. */
const PAGE_SUMMARIES = ['counts', 'unreachable'];

const document = JSON.parse(readFileSync('../openapi.json', 'utf8'));
const { schemas } = document.components;
const nameOf = (reference) => reference.$ref.split('/').pop();
const lowerFirst = (name) => name[0].toLowerCase() + name.slice(1);
const comment = (text) => `/** ${text.replaceAll('*/', '*\\/').replaceAll('\n', '\n * ')} */`;

/** Returns an operation's method, followed by one that iterates over all pages if it is a paginated list. */
function renderMethods(path, verb, operation) {
  const { operationId, summary, description, parameters, requestBody, responses, tags } = operation;
  const name = lowerFirst(operationId.slice(tags[0].length));
  const positional = [...path.matchAll(/{(\w+)}/g)].map(([, parameter]) => `${parameter}: string`);
  const url = `\`${path.replace(/{(\w+)}/g, '$${encodeSegment($1)}')}\``;
  const query = parameters.filter((parameter) => parameter.in === 'query').map((parameter) => parameter.name);
  const place = requestBody ? 'body' : query.length ? 'query' : undefined;
  const fields = requestBody
    ? `NonNullable<operations['${operationId}']['requestBody']>['content']['application/json']`
    : `NonNullable<operations['${operationId}']['parameters']['query']>`;
  const signature = (type) =>
    [...positional, ...(place ? [`${place}: ${type}${requestBody?.required ? '' : ' = {}'}`] : []), 'options?: RequestOptions'].join(', ');
  const success = (responses[200] ?? responses[201])?.content['application/json'].schema;
  const methods = [
    `${comment(`${summary}.\n\n${description}`)}
    async ${name}(${signature(fields)}): Promise<${success ? `api.${nameOf(success)}` : 'void'}> {
      return this.transport.request('${verb.toUpperCase()}', ${url}, { ...options, ${place ?? ''} });
    }`,
  ];
  if (query.includes('page_token') && name.startsWith('list')) {
    const [[items, list], other] = Object.entries(schemas[nameOf(success)].properties).filter(
      ([field, schema]) => schema.type === 'array' && !PAGE_SUMMARIES.includes(field),
    );
    if (other) throw new Error(`${operationId} returns both ${items} and ${other[0]}; update PAGE_SUMMARIES`);
    methods.push(`${comment(`${summary} from all pages.\n\n${description}`)}
    async *${name.replace('list', 'listAll')}(${signature(`Omit<${fields}, 'page_token'>`)}): AsyncGenerator<api.${nameOf(list.items)}, void> {
      yield* this.transport.paginate<api.${nameOf(list.items)}>(${url}, '${items}', { ...options, query });
    }`);
  }
  return methods;
}

const services = {};
for (const [path, operations] of Object.entries(document.paths)) {
  for (const [verb, operation] of Object.entries(operations)) {
    (services[operation.tags[0]] ??= []).push(...renderMethods(path, verb, operation));
  }
}
const { tags } = document;
const header = '// Generated from openapi.json by generate.mjs. Do not edit.\n';
const types = await openapiTypescript(document, { rootTypes: true, rootTypesNoSchemaPrefix: true, rootTypesKeepCasing: true });

mkdirSync('src/generated', { recursive: true });
writeFileSync('src/generated/types.ts', header + astToString(types));
writeFileSync(
  'src/generated/api.ts',
  `${header}
import { encodeSegment, type RequestOptions, type Transport } from '../transport.js';
import type * as api from './types.js';
import type { operations } from './types.js';

${tags.map(({ name }) => `export class ${name}Api {\n  constructor(private readonly transport: Transport) {}\n${services[name].join('\n')}\n}`).join('\n')}

export class Api {
  ${tags.map(({ name, description }) => `${comment(description)}\n  readonly ${lowerFirst(name)}: ${name}Api;`).join('\n')}
  constructor(transport: Transport) {
    ${tags.map(({ name }) => `this.${lowerFirst(name)} = new ${name}Api(transport);`).join('\n')}
  }
}
`,
);
