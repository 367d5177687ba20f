// Stages a realistic deployment for the console. It needs a built `warren`, Node.js, PostgreSQL and Linux.

import { createInterface } from 'node:readline';
import { parseArgs } from 'node:util';
import { Deployment } from './stage/deployment.mjs';
import { path } from './stage/host.mjs';
import { INCIDENTS } from './stage/incidents.mjs';

const USAGE = `Usage: [WARREN=BINARY] node stage.mjs [OPTIONS]

Prints a sign-in link and stays up until you press Ctrl-C. Type the name of an incident to stage it.

  --incident NAME   Stage an incident, or \`all\` (repeatable): ${Object.keys(INCIDENTS).join(', ')}
  --gateways N      The number of gateways. Several share a PostgreSQL store. [default: 1]
  --check           Stage all incidents, check that the console names each cause, and exit
  --pictures DIR    Take the pictures for the documentation, and exit
  --minutes N       How much history to record for the pictures [default: 10]`;

const { values: options } = parseArgs({
  options: {
    incident: { type: 'string', multiple: true, default: [] },
    gateways: { type: 'string', default: '1' },
    check: { type: 'boolean' },
    pictures: { type: 'string' },
    minutes: { type: 'string', default: '10' },
    help: { type: 'boolean' },
  },
});
const incidents = options.check || options.incident.includes('all') ? Object.keys(INCIDENTS) : options.incident;
if (options.help || !incidents.every((name) => Object.hasOwn(INCIDENTS, name))) {
  console.log(USAGE);
  process.exit(options.help ? 0 : 2);
}

const deployment = await Deployment.start(Number(options.gateways));
console.log(`Console: ${deployment.url}/console/#token=${deployment.token}\nLogs: ${path()}`);

async function stage(name) {
  if (!Object.hasOwn(INCIDENTS, name)) return console.log(`Incidents: ${Object.keys(INCIDENTS).join(', ')}`);
  await INCIDENTS[name].stage(deployment);
  return console.log(`Staged ${name}. Health checks can take 30 seconds to confirm it.`);
}

for (const name of incidents) await stage(name);
if (options.check) await (await import('./stage/check.mjs')).checkIncidents(deployment);
if (options.pictures) {
  const { recordHistory, takePictures } = await import('./stage/pictures.mjs');
  await recordHistory(deployment, Number(options.minutes));
  await takePictures(deployment, options.pictures);
}
if (options.check || options.pictures) process.exit();
for await (const line of createInterface(process.stdin)) await stage(line.trim()).catch(console.error);
