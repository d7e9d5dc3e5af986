//! What each release has stored opens whole and means the same, and hosts are upgraded from the last release.

mod checks;
mod fixture;
mod interrupted;
mod last_release;
mod messages;
mod stored;
mod too_old;

use fixture::Fixture;

const RELEASE_0_1: Fixture = Fixture { folder: "772f268", time: "2026-12-23 10:20:00" };
const RELEASE_0_2: Fixture = Fixture { folder: "3690faeb", time: "2027-01-09 07:05:00" };
const NODE_0_2: Fixture = Fixture { folder: "3690faeb/node", time: "2027-01-09 07:00:00" };
const RELEASE_0_3: Fixture = Fixture { folder: "31fcc442", time: "2026-12-31 04:00:00" };
const GUARDED_0_3: Fixture = Fixture { folder: "31fcc442/guarded", time: "2027-01-09 06:50:00" };
const RELEASE_0_4: Fixture = Fixture { folder: "9ffc583d", time: "2027-01-02 04:00:00" };
const RULE_NAMES_0_4: Fixture = Fixture { folder: "9ffc583d/rule-names", time: "2027-01-09 07:30:00" };
const RELEASE_0_5: Fixture = Fixture { folder: "cdc7ad1a", time: "2027-01-04 05:00:00" };
const TRIAL_0_5: Fixture = Fixture { folder: "cdc7ad1a/trial", time: "2027-01-09 07:30:00" };
const RELEASE_0_6: Fixture = Fixture { folder: "0a85bc97", time: "2027-01-09 06:35:00" };
