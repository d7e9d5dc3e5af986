// Says that a recording or a shadow policy is running on this host.

import { make } from './dom.js';
import { dayAndTime, many } from './format.js';
import { hrefOf } from './route.js';
import { link, marked, prose } from './widgets.js';

/** @import { Learning, Recording, Shadow } from '../data/types.js' */

/** @param {Recording} recording */
function recordingNotice({ until, kinds }) {
  return make('p.card.calm', null, marked('idle',
    make('b', null, 'A recording is running'),
    ` until ${dayAndTime(until)}. This host has seen ${many(kinds, 'kind')} of flow. `,
    prose('`overlayctl policy suggest` prints the rules.')));
}

/** @param {Shadow} shadow */
function shadowNotice({ findings, more }) {
  const found = findings.length + more;
  return make('p.card.calm', null, marked(found ? 'warn' : 'idle',
    make('b', null, 'A shadow policy is running.'),
    ' It refuses nothing, and has ',
    link(hrefOf('policy'), found ? many(found, 'finding') : 'no findings'),
    ' on this host.'));
}

/** @param {Learning} [learning] */
export function learningNotices(learning) {
  const { recording, shadow } = learning ?? {};
  const notices = [recording?.is_running && recordingNotice(recording), shadow && shadowNotice(shadow)].filter(Boolean);
  return notices.length > 0 && make('div', { id: 'learning', 'data-key': 'learning' }, notices);
}
