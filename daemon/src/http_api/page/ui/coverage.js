// Says which flows the map and the drops cover, and which they lack.

import { recent } from '../data/recent.js';
import { firstNames } from './format.js';
import { hint } from './widgets.js';

/** @import { Status } from '../data/types.js' */

const ALL_HOSTS = 'To see all hosts, use the tunnel `ssh -L 8500:/run/overlay/http.sock root@HOST`. '
  + 'It has administrator permissions, so do not open it on a shared machine.';

/** @param {Status} status */
export const flowScope = ({ host }) => `${recent.watchesAll ? 'all hosts' : `seen by ${host.name}`}, last 15 minutes`;

export const flowGaps = () => [
  recent.gaps.size > 0 && hint(`Incomplete: ${firstNames([...recent.gaps.keys()])}.`),
  !recent.watchesAll && hint(ALL_HOSTS),
];
