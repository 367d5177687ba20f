// Sample commands and code that connect to a resource. Users paste them into a shell, so they must not contain free
// text from the configuration. Each reads the caller's token from CALLER_TOKEN, because WARREN_TOKEN often holds an
// API token, which must never be sent as a password.

const lines = (...parts) => parts.join('\n');
const curl = (url) => `curl --cacert ca.pem -u "caller:$CALLER_TOKEN" ${url}`;
const jdbc = (url, user) => lines('var connection = DriverManager.getConnection(', `    "jdbc:${url}",`,
  `    "${user}", System.getenv("CALLER_TOKEN"));`);
const nodeOptions = (host, port, user) => lines(`  host: '${host}', port: ${port},`,
  `  user: '${user}', password: process.env.CALLER_TOKEN,`);
const pythonHttp = (address) => lines('import os, requests', '', `response = requests.get("https://${address}/",`,
  '    auth=("caller", os.environ["CALLER_TOKEN"]), verify="ca.pem")');
const nodeHttp = (address) => lines('// Run with NODE_EXTRA_CA_CERTS=ca.pem.',
  `const response = await fetch('https://${address}/', {`,
  '  headers: { authorization: `Basic ${btoa(`caller:${process.env.CALLER_TOKEN}`)}` },', '});');

const CLIENTS = {
  postgres: ({ host, port, address, user }) => ({
    psql: 'PGPASSWORD=$CALLER_TOKEN psql '
      + `"host=${host} port=${port} user=${user} sslmode=verify-full sslrootcert=ca.pem"`,
    JDBC: jdbc(`postgresql://${address}/?sslmode=verify-full&sslrootcert=ca.pem`, user),
    Python: lines('import os, psycopg', '', `connection = psycopg.connect(host="${host}", port=${port},`,
      `    user="${user}", password=os.environ["CALLER_TOKEN"],`, '    sslmode="verify-full", sslrootcert="ca.pem")'),
    'Node.js': lines('import fs from \'node:fs\';', 'import pg from \'pg\';', '', 'const pool = new pg.Pool({',
      nodeOptions(host, port, user), '  ssl: { ca: fs.readFileSync(\'ca.pem\') },', '});'),
  }),
  mysql: ({ host, port, address, user }) => ({
    mariadb: `MYSQL_PWD=$CALLER_TOKEN mariadb --host=${host} --port=${port} --user=${user} `
      + '--ssl-ca=ca.pem --ssl-verify-server-cert',
    JDBC: jdbc(`mariadb://${address}/?sslMode=verify-full&serverSslCert=ca.pem`, user),
    Python: lines('import os, pymysql', '', `connection = pymysql.connect(host="${host}", port=${port},`,
      `    user="${user}", password=os.environ["CALLER_TOKEN"], ssl={"ca": "ca.pem"})`),
    'Node.js': lines('import fs from \'node:fs\';', 'import mysql from \'mysql2/promise\';', '',
      'const pool = mysql.createPool({', nodeOptions(host, port, user), '  ssl: { ca: fs.readFileSync(\'ca.pem\') },', '});'),
  }),
  sqlserver: ({ host, port, user }) => ({
    sqlcmd: `SSL_CERT_FILE=ca.pem SQLCMDPASSWORD=$CALLER_TOKEN sqlcmd -S ${host},${port} -U ${user} -N`,
    JDBC: lines('// Import ca.pem into ca.jks with keytool.',
      jdbc(`sqlserver://${host}:${port};encrypt=true;trustStore=ca.jks`, user)),
  }),
  ldap: ({ address, user }) => ({
    ldapwhoami: `LDAPTLS_CACERT=ca.pem ldapwhoami -x -H ldaps://${address} -D cn=${user} -w "$CALLER_TOKEN"`,
  }),
  http: ({ address }) => ({
    curl: curl(`https://${address}/`), Python: pythonHttp(address), 'Node.js': nodeHttp(address),
  }),
  folder: (endpoint) => CLIENTS.http(endpoint),
  commands: ({ address }) => ({
    curl: curl(`https://${address}/`),
    MCP: lines(`URL: https://${address}/mcp`, 'Header: Authorization: Bearer $CALLER_TOKEN'),
  }),
};

// Returns [client name, text] for each client of a resource. `name` is its full name, such as `acme/site-1/orders`.
export function clientCommands(name, group, resource) {
  const endpoint = endpointOf(resource);
  const user = `${group.id}.${resource.name}`;
  const direct = endpoint ? CLIENTS[resource.type]?.({ ...endpoint, user }) : undefined;
  const forward = `WARREN_TOKEN=$CALLER_TOKEN warren connect ${name} --api ${location.origin} --ca ca.pem`;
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
