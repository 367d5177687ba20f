// Sample commands and code that connect to a resource. Users paste them into a shell, so they must not contain free
// text from the configuration. Each reads the caller's token from CALLER_TOKEN, because WARREN_TOKEN often holds an
// API token, which must never be sent as a password. The token is never an argument, which other users could read.

/** @typedef {{host: string, port: string, address: string, user: string, needsCa: boolean}} Endpoint */

// For libpq, which has no portable way to select the system's CA certificates.
const SYSTEM_CA_FILE = '/etc/ssl/certs/ca-certificates.crt';

/** @param {...(string | false)} parts */
const lines = (...parts) => parts.filter((part) => part !== false).join('\n');
/** @param {string} url @param {boolean} needsCa */
const curl = (url, needsCa) => `echo "user = caller:$CALLER_TOKEN" | curl -K - ${needsCa ? '--cacert ca.pem ' : ''}${url}`;
/** @param {string} url @param {string} user */
const jdbc = (url, user) => lines('var connection = DriverManager.getConnection(', `    "jdbc:${url}",`,
  `    "${user}", System.getenv("CALLER_TOKEN"));`);
/** @param {string} imported @param {string} create @param {Endpoint} endpoint */
const nodePool = (imported, create, { host, port, user, needsCa }) => lines(needsCa && 'import fs from \'node:fs\';',
  `import ${imported};`, '', `const pool = ${create}({`, `  host: '${host}', port: ${port},`,
  `  user: '${user}', password: process.env.CALLER_TOKEN,`,
  needsCa ? '  ssl: { ca: fs.readFileSync(\'ca.pem\') },' : '  ssl: { rejectUnauthorized: true },', '});');

// `needsCa` is false if the gateway has a public certificate.
/** @type {Record<string, (endpoint: Endpoint) => Record<string, string>>} */
const CLIENTS = {
  postgres: (endpoint) => {
    const { host, port, address, user, needsCa } = endpoint;
    const caFile = needsCa ? 'ca.pem' : SYSTEM_CA_FILE;
    const jdbcTrust = needsCa ? 'sslrootcert=ca.pem' : 'sslfactory=org.postgresql.ssl.DefaultJavaSSLFactory';
    return {
      psql: 'PGPASSWORD=$CALLER_TOKEN psql '
        + `"host=${host} port=${port} user=${user} sslmode=verify-full sslrootcert=${caFile}"`,
      JDBC: jdbc(`postgresql://${address}/?sslmode=verify-full&${jdbcTrust}`, user),
      Python: lines('import os, psycopg', '', `connection = psycopg.connect(host="${host}", port=${port},`,
        `    user="${user}", password=os.environ["CALLER_TOKEN"],`, `    sslmode="verify-full", sslrootcert="${caFile}")`),
      'Node.js': nodePool('pg from \'pg\'', 'new pg.Pool', endpoint),
    };
  },
  mysql: (endpoint) => {
    const { host, port, address, user, needsCa } = endpoint;
    return {
      mariadb: `MYSQL_PWD=$CALLER_TOKEN mariadb --host=${host} --port=${port} --user=${user} `
        + `${needsCa ? '--ssl-ca=ca.pem' : '--ssl'} --ssl-verify-server-cert`,
      JDBC: jdbc(`mariadb://${address}/?sslMode=verify-full${needsCa ? '&serverSslCert=ca.pem' : ''}`, user),
      Python: lines('import os, pymysql, ssl', '', `connection = pymysql.connect(host="${host}", port=${port},`,
        `    user="${user}", password=os.environ["CALLER_TOKEN"],`,
        `    ssl=ssl.create_default_context(${needsCa ? 'cafile="ca.pem"' : ''}))`),
      'Node.js': nodePool('mysql from \'mysql2/promise\'', 'mysql.createPool', endpoint),
    };
  },
  sqlserver: ({ host, port, user, needsCa }) => ({
    sqlcmd: `${needsCa ? 'SSL_CERT_FILE=ca.pem ' : ''}SQLCMDPASSWORD=$CALLER_TOKEN sqlcmd -S ${host},${port} -U ${user} -N`,
    JDBC: lines(needsCa && '// Import ca.pem into ca.jks with keytool.',
      jdbc(`sqlserver://${host}:${port};encrypt=true${needsCa ? ';trustStore=ca.jks' : ''}`, user)),
  }),
  ldap: ({ address, user, needsCa }) => ({
    ldapwhoami: 'printf %s "$CALLER_TOKEN" | '
      + `${needsCa ? 'LDAPTLS_CACERT=ca.pem ' : ''}ldapwhoami -x -H ldaps://${address} -D cn=${user} -y /dev/stdin`,
  }),
  http: ({ address, needsCa }) => ({
    curl: curl(`https://${address}/`, needsCa),
    Python: lines('import os, requests', '', `response = requests.get("https://${address}/",`,
      `    auth=("caller", os.environ["CALLER_TOKEN"])${needsCa ? ', verify="ca.pem"' : ''})`),
    'Node.js': lines(needsCa && '// Run with NODE_EXTRA_CA_CERTS=ca.pem.',
      `const response = await fetch('https://${address}/', {`,
      '  headers: { authorization: `Basic ${btoa(`caller:${process.env.CALLER_TOKEN}`)}` },', '});'),
  }),
  folder: (endpoint) => CLIENTS.http(endpoint),
  commands: ({ address, needsCa }) => ({
    curl: curl(`https://${address}/`, needsCa),
    MCP: lines(`URL: https://${address}/mcp`, 'Header: Authorization: Bearer $CALLER_TOKEN'),
  }),
};

// Returns [client name, text] for each client of a resource. `name` is its full name, such as `acme/site-1/orders`.
// `gateway` is the response of /console/gateway.
/** @param {string} name @param {Api.Group} group @param {Api.Resource} resource @param {GatewayInfo} gateway */
export function clientCommands(name, group, resource, gateway) {
  const endpoint = endpointOf(resource);
  const user = `${group.id}.${resource.name}`;
  const needsCa = Boolean(gateway.ca);
  const direct = endpoint ? CLIENTS[resource.type]?.({ ...endpoint, user, needsCa }) : undefined;
  const forward = `WARREN_TOKEN=$CALLER_TOKEN warren connect ${name} --api ${gateway.url}${needsCa ? ' --ca ca.pem' : ''}`;
  return Object.entries({ ...direct, 'warren connect': forward });
}

// Returns the { host, port, address } that clients connect to, or undefined if the resource has no open port.
/** @param {Api.Resource} resource */
export function endpointOf(resource) {
  if (resource.type === 'tcp' && resource.auth === 'token') return undefined;
  const [address, host, port] = /** @type {string[]} */ (/^\[?(.*?)\]?:(\d+)$/.exec(resource.host) ?? []);
  return host && { host, port, address };
}
