// The help page: the terms that the console uses, and where to find more.

import { el } from './dom.js';
import { card, facts, pageHeader } from './ui/layout.js';
import { whoami } from './user.js';
import { t } from './i18n.js';

// Shows the page.
export function show() {
  const { gateway_id: gateway, gateway_version: version } = whoami();
  return [
    pageHeader(t`Help`, { description: t`Warren ${version}, served by gateway ${gateway}.` }),
    card(t`Connect to a private service`, el('ol', {},
      el('li', {}, el('a', { href: '#/groups' }, t`Create a group`), ' ', t`for the site that hosts the service.`),
      el('li', {}, t`Select “Add agent” and run the install command at the site. Add more agents for failover.`),
      el('li', {}, t`Select “Add resource” and enter the address of the service.`),
      el('li', {}, el('a', { href: '#/callers' }, t`Create a caller`), ' ', t`to get a token and a connection URL.`))),
    card(t`Terms`, facts([
      [t`Gateway`, t`The server that agents and callers connect to. It also serves this console.`],
      [t`Agent`, t`A process in a private network that keeps outbound tunnels open to the gateways.`],
      [t`Group`, t`The agents at one site. They share a configuration and balance the load.`],
      [t`Resource`, t`A service that agents can reach, such as a database, a web application or a folder.`],
      [t`Caller`, t`An application or person with a token that grants access to resources.`],
      [t`Session`, t`One connection or HTTP request from a caller to a resource.`],
      [t`Quorum`, t`A majority of a group’s voters. Without it, traffic continues but the config cannot change.`],
      [t`Drain`, t`To stop sending new sessions to an agent while its open sessions finish.`],
    ])),
    card(t`Documentation`, facts([
      [t`Guides and reference`, t`See the docs directory of the Warren source.`],
      [t`REST API`, el('a', { href: '/v1/openapi.json' }, t`OpenAPI document`)],
      [t`Command line`, el('code', {}, 'warren help')],
    ])),
  ];
}
