// Sample commands and code that connect to a resource. Users paste them into a shell, so they must not contain free
// text from the configuration. Each reads the caller's token from WARREN_TOKEN.

const lines = (...parts) => parts.join('\n');
const curl = (url) => `curl --cacert ca.pem -u "caller:$WARREN_TOKEN" ${url}`;
const jdbc = (url) => lines('var connection = DriverManager.getConnection(', `    "jdbc:${url}",`,
  '    "caller", System.getenv("WARREN_TOKEN"));');
const nodeOptions = (host, port) => lines(`  host: '${host}', port: ${port},`,
  '  user: \'caller\', password: process.env.WARREN_TOKEN,');
const pythonHttp = (address) => lines('import os, requests', '', `response = requests.get("https://${address}/",`,
  '    auth=("caller", os.environ["WARREN_TOKEN"]), verify="ca.pem")');
const nodeHttp = (address) => lines('// Run with NODE_EXTRA_CA_CERTS=ca.pem.',
  `const response = await fetch('https://${address}/', {`,
  '  headers: { authorization: `Basic ${btoa(`caller:${process.env.WARREN_TOKEN}`)}` },', '});');

const CLIENTS = {
  postgres: ({ host, port, address }) => ({
    psql: 'PGPASSWORD=$WARREN_TOKEN psql '
      + `"host=${host} port=${port} user=caller sslmode=verify-full sslrootcert=ca.pem"`,
    JDBC: jdbc(`postgresql://${address}/?sslmode=verify-full&sslrootcert=ca.pem`),
    Python: lines('import os, psycopg', '', `connection = psycopg.connect(host="${host}", port=${port},`,
      '    user="caller", password=os.environ["WARREN_TOKEN"],', '    sslmode="verify-full", sslrootcert="ca.pem")'),
    'Node.js': lines('import fs from \'node:fs\';', 'import pg from \'pg\';', '', 'const pool = new pg.Pool({',
      nodeOptions(host, port), '  ssl: { ca: fs.readFileSync(\'ca.pem\') },', '});'),
  }),
  mysql: ({ host, port, address }) => ({
    mariadb: `MYSQL_PWD=$WARREN_TOKEN mariadb --host=${host} --port=${port} --user=caller `
      + '--ssl-ca=ca.pem --ssl-verify-server-cert',
    JDBC: jdbc(`mariadb://${address}/?sslMode=verify-full&serverSslCert=ca.pem`),
    Python: lines('import os, pymysql', '', `connection = pymysql.connect(host="${host}", port=${port},`,
      '    user="caller", password=os.environ["WARREN_TOKEN"], ssl={"ca": "ca.pem"})'),
    'Node.js': lines('import fs from \'node:fs\';', 'import mysql from \'mysql2/promise\';', '',
      'const pool = mysql.createPool({', nodeOptions(host, port), '  ssl: { ca: fs.readFileSync(\'ca.pem\') },', '});'),
  }),
  sqlserver: ({ host, port }) => ({
    sqlcmd: `SSL_CERT_FILE=ca.pem SQLCMDPASSWORD=$WARREN_TOKEN sqlcmd -S ${host},${port} -U caller -N`,
    JDBC: lines('// Import ca.pem into ca.jks with keytool.',
      jdbc(`sqlserver://${host}:${port};encrypt=true;trustStore=ca.jks`)),
  }),
  ldap: ({ address }) => ({
    ldapwhoami: `LDAPTLS_CACERT=ca.pem ldapwhoami -x -H ldaps://${address} -D cn=caller -w "$WARREN_TOKEN"`,
  }),
  http: ({ address }) => ({
    curl: curl(`https://${address}/`), Python: pythonHttp(address), 'Node.js': nodeHttp(address),
  }),
  folder: (endpoint) => CLIENTS.http(endpoint),
  commands: ({ address }) => ({
    curl: curl(`https://${address}/`),
    MCP: lines(`URL: https://${address}/mcp`, 'Header: Authorization: Bearer $WARREN_TOKEN'),
  }),
};

// Returns [client name, text] for each client of a resource. `name` is its full name, such as `acme/site-1/orders`.
export function clientCommands(name, resource) {
  const endpoint = endpointOf(resource);
  const direct = endpoint ? CLIENTS[resource.type]?.(endpoint) : undefined;
  const forward = `warren connect ${name} --api ${location.origin} --ca ca.pem`;
  return Object.entries({ ...direct, 'warren connect': forward });
}

// Returns the { host, port, address } that clients connect to, or undefined if the resource has no open port.
export function endpointOf(resource) {
  if (resource.type === 'tcp' && resource.auth === 'token') return undefined;
  // The gateway's certificate is valid for the name in the address bar, but not for its listen addresses.
  const listen = resource.type === 'tcp'
    ? resource.listen.replace(/^(0\.0\.0\.0|\[::\])/, location.hostname)
    : resource.listen.replace(/^.*:/, `${location.hostname}:`);
  const address = (resource.type !== 'tcp' && resource.host) || listen;
  const [, host, port] = /^\[?(.*?)\]?:(\d+)$/.exec(address) ?? [];
  return host && { host, port, address };
}
