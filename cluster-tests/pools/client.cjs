// The Node.js pools. See `Client` in test-pools for the protocol.
const readline = require("node:readline");

const [name, port, password] = process.argv.slice(2);
const ssl = { rejectUnauthorized: false };
const login = { host: "127.0.0.1", port: Number(port), user: "app", password, database: "app", ssl };

function createPool() {
  if (name === "mysql2") return require("mysql2/promise").createPool(login);
  const { Pool } = require("pg");
  // Without a listener, Node.js exits when an idle connection closes.
  return new Pool(login).on("error", () => {});
}

const pool = createPool();
readline.createInterface({ input: process.stdin }).on("line", (statement) => {
  pool.query(statement).then(
    () => console.log("ok"),
    (error) => console.log(JSON.stringify(String(error))),
  );
});
