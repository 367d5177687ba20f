// Faults to stage. Each affects a different group, so they can be combined.

import { setTimeout as sleep } from 'node:timers/promises';
import { groupPath } from './deployment.mjs';

// By name: the group, how to cause the fault, and what the group's page must then say.
export const INCIDENTS = {
  'dead-agent': {
    group: 'acme/ohio-plant',
    stage: (deployment) => deployment.agents.get('ohio-2').kill('SIGKILL'),
    cause: /ohio-2: no tunnel/is,
  },
  'wrong-password': {
    group: 'globex/headquarters',
    // A wrong secret alone would not do, because agents fall back to the previous password.
    stage: (deployment) => deployment.postgres.sql("alter role billing_app password 'changed on the server'"),
    cause: /billing.*password/is,
  },
  'dns-typo': {
    group: 'initech/austin',
    stage(deployment) {
      const target = 'reprots.initech.internal:8080';
      return deployment.api('PATCH', groupPath(this.group, 'resources', 'reports'), { target });
    },
    cause: /reprots\.initech\.internal.*spelling/is,
  },
  'lost-quorum': {
    group: 'acme/rotterdam',
    stage: (deployment) => ['rtm-2', 'rtm-3'].forEach((name) => deployment.agents.get(name).kill('SIGKILL')),
    cause: /no quorum/i,
  },
  'expired-caller': {
    group: 'contoso/clinic',
    stage(deployment) {
      return deployment.useCaller('nightly-export', `${this.group}/records`, '2s');
    },
    cause: /expired.*nightly-export|nightly-export.*expired/is,
  },
  'expired-registration': {
    group: 'globex/laboratory',
    async stage(deployment) {
      await deployment.api('POST', 'groups', { name: 'laboratory', customer: 'globex' });
      const { token, info } = await deployment.api('POST', 'tokens', { group: this.group, ttl: '1s' });
      await sleep(Date.parse(info.expire_time) - Date.now() + 1000);
      deployment.startAgent('lab-1', token);
    },
    cause: /Enrollment.*expired/is,
  },
};
