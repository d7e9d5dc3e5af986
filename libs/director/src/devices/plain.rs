//! The plain form of a device, which has its host's name and a readable time.

use overlay_config::PublicKey;
use overlay_control::Timestamp;
use overlay_control::api::DeviceDefinition;
use overlay_routing::gossip::MemberView;
use overlay_wire::HostId;
use overlay_wire::device::DeviceSpec;

/// The hosts that a device can name.
#[derive(Debug, Clone, Copy)]
pub struct DeviceHosts<'a> {
    /// This host.
    pub own: HostId,
    /// Its name.
    pub own_name: &'a str,
    /// The other members.
    pub members: &'a [MemberView],
}

impl DeviceHosts<'_> {
    /// Returns the plain form of a device.
    #[must_use]
    pub fn plain(&self, device: &DeviceSpec) -> DeviceDefinition {
        let time = |seconds: u64| Timestamp::from_unix_ms(seconds.saturating_mul(1000)).to_short_string();

        DeviceDefinition {
            host: self.name_or_id(device.host),
            public_key: PublicKey(device.public_key),
            addresses: device.addresses.clone(),
            networks: device.networks.clone(),
            expires: device.expires_unix.map(time),
        }
    }

    pub(super) fn name_or_id(&self, host: HostId) -> String {
        self.all().find(|(id, _)| *id == host).map_or_else(|| host.to_string(), |(_, name)| name.to_owned())
    }

    /// Finds a member by its name or id.
    pub(super) fn find(&self, word: &str) -> Option<HostId> {
        let requested = word.parse::<HostId>().ok();
        self.all().find(|(id, name)| requested.map_or(*name == word, |requested| requested == *id)).map(|(id, _)| id)
    }

    fn all(&self) -> impl Iterator<Item = (HostId, &str)> {
        let others = self.members.iter().map(|member| (member.host, member.name.as_str()));
        std::iter::once((self.own, self.own_name)).chain(others)
    }
}

/// Parses a time of RFC 3339, or the start of a day in UTC, into seconds since 1970.
pub(super) fn parse_expiry(text: &str) -> Option<u64> {
    let (date, time) = text.split_once(['T', ' ']).unwrap_or((text, "00:00:00Z"));
    let (clock, zone) = time.split_at(time.find(['Z', '+', '-'])?);
    let (clock, fraction) = clock.split_once('.').unwrap_or((clock, ""));
    let local = seconds(date, clock).filter(|_| fraction.bytes().all(|byte| byte.is_ascii_digit()))?;

    let offset = |hours_and_minutes: &str| seconds("1970-01-01", &format!("{hours_and_minutes}:00"));
    match zone.split_at(1) {
        ("Z", "") => Some(local),
        ("+", ahead) => local.checked_sub(offset(ahead)?),
        ("-", behind) => Some(local + offset(behind)?),
        _ => None,
    }
}

fn seconds(date: &str, clock: &str) -> Option<u64> {
    format!("{date}T{clock}.000Z").parse().ok().map(|time: Timestamp| time.unix_ms() / 1000)
}
