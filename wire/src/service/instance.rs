//! One instance of a service, as announced by the host it runs on.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::definition::MAX_WEIGHT;
use super::{SpecError, is_service_name};

/// The longest id of an instance or a check.
pub(crate) const MAX_ID_BYTES: usize = 128;
/// The most tags.
pub(crate) const MAX_TAGS: usize = 128;
/// The most pairs of metadata.
pub(crate) const MAX_META: usize = 64;
/// The metadata of an instance whose port is UDP. It decides the protocol of a service that defines no ports.
pub const UDP_META: (&str, &str) = ("overlay-protocol", "udp");
/// The key of the metadata that lists, with commas, the names of the sites that an instance claims.
pub const HOSTS_META: &str = "overlay-hosts";
/// The metadata of an instance whose sites speak HTTP/2 to it.
pub const HTTP2_META: (&str, &str) = ("overlay-http", "2");
/// The metadata of an instance that declares its port to speak HTTP. A service is in the mesh if all its instances do.
pub const MESH_META: (&str, &str) = ("overlay-mesh", "http");
/// The most bytes of tags, metadata and names of checks together.
pub const MAX_TEXT_BYTES: usize = 8192;
/// The most tags in a record, and the most bytes of text. Further tags and metadata travel in a document.
const IN_RECORD: (usize, usize) = (32, 700);
/// The byte limit for checks when an instance's text does not fit a record.
const MAX_CHECK_BYTES: usize = 640;
/// The most checks of one instance.
pub const MAX_CHECKS: usize = 8;

/// The health of an instance or a check.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Health {
    /// All is well.
    Passing,
    /// It responds, but asks for less traffic.
    Warning,
    /// It is failing, or its health is not known yet.
    #[default]
    Critical,
}

impl Health {
    /// The word used in configuration and output.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Passing => "passing",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }
}

/// One check of an instance, with its status.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct CheckStatus {
    /// Its id, unique on its host.
    pub id: String,
    /// Its display name.
    pub name: String,
    /// Its status.
    pub health: Health,
}

/// One instance.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct Instance {
    /// The service.
    pub service: String,
    /// Its id, unique on its host.
    pub id: String,
    /// Where it listens.
    pub address: IpAddr,
    /// Its port; 0 means the ports in the service's definition.
    pub port: u16,
    /// Its share of new connections, 0 to 256.
    pub weight: u16,
    /// Its health: the worst status among its checks.
    pub health: Health,
    /// Whether it is finishing its existing connections and gets no new ones.
    pub draining: bool,
    /// Whether its address lies outside the overlay.
    pub external: bool,
    /// Tags, in the order given.
    pub tags: Vec<String>,
    /// Metadata.
    pub meta: BTreeMap<String, String>,
    /// Its checks by id.
    pub checks: Vec<CheckStatus>,
}

impl Instance {
    /// Validates the instance.
    ///
    /// # Errors
    /// The first invalid value, with its field.
    pub fn check(&self) -> Result<(), SpecError> {
        let refuse = |field, why: String| Err(SpecError::new(field, why));
        if !is_service_name(&self.service) {
            return refuse("service", SpecError::name(&self.service));
        }
        for id in std::iter::once(&self.id).chain(self.checks.iter().map(|check| &check.id)) {
            if !is_id(id) {
                return refuse("id", format!("`{}` is not an id: 1 to {MAX_ID_BYTES} printable characters", shown(id)));
            }
        }
        if self.weight > MAX_WEIGHT {
            return refuse("weight", format!("{} is above {MAX_WEIGHT}", self.weight));
        }
        if self.address.is_unspecified() || self.address.is_multicast() || self.address.is_loopback() {
            return refuse("address", format!("{} is not an address that others can reach", self.address));
        }
        if self.tags.len() > MAX_TAGS || self.meta.len() > MAX_META || self.checks.len() > MAX_CHECKS {
            return refuse(
                "tags",
                format!("at most {MAX_TAGS} tags, {MAX_META} pairs of metadata and {MAX_CHECKS} checks"),
            );
        }
        let texts = self.tags.iter().chain(self.meta.keys()).chain(self.meta.values());
        if let Some(bad) = texts.clone().find(|text| text.chars().any(char::is_control)) {
            return refuse("tags", format!("`{}` has control characters", shown(bad)));
        }
        if !self.fits_record() && self.check_bytes() > MAX_CHECK_BYTES {
            let why = format!(
                "the ids and names of the checks take {} bytes; the limit is {MAX_CHECK_BYTES}",
                self.check_bytes()
            );
            return refuse("checks", why);
        }
        let bytes = self.text_bytes();
        if bytes > MAX_TEXT_BYTES {
            return refuse(
                "meta",
                format!("tags, metadata and checks take {bytes} bytes; the limit is {MAX_TEXT_BYTES}"),
            );
        }
        Ok(())
    }

    /// Whether a record can carry all its tags and metadata.
    #[must_use]
    pub fn fits_record(&self) -> bool {
        self.tags.len() <= IN_RECORD.0 && self.meta.len() <= MAX_META && self.text_bytes() <= IN_RECORD.1
    }

    fn text_bytes(&self) -> usize {
        let texts = self.tags.iter().chain(self.meta.keys()).chain(self.meta.values());
        texts.map(String::len).sum::<usize>() + self.check_bytes()
    }

    fn check_bytes(&self) -> usize {
        self.checks.iter().map(|check| check.id.len() + check.name.len()).sum()
    }
}

/// Whether a text may be the id of an instance or a check: printable ASCII.
#[must_use]
pub fn is_id(text: &str) -> bool {
    (1..=MAX_ID_BYTES).contains(&text.len()) && text.bytes().all(|byte| (0x20..0x7f).contains(&byte))
}

fn shown(text: &str) -> String {
    text.chars().take(32).flat_map(char::escape_debug).collect()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn instance(service: &str, number: u16) -> Instance {
        Instance {
            service: service.to_owned(),
            id: format!("{service}-{number}"),
            address: IpAddr::from([10, 42, (number >> 8) as u8, number as u8]),
            port: 8080,
            weight: 1,
            health: Health::Passing,
            draining: false,
            external: false,
            tags: vec!["v1".to_owned()],
            meta: BTreeMap::new(),
            checks: Vec::new(),
        }
    }

    #[test]
    fn instance_that_cannot_be_is_refused_with_its_field() {
        let base = || instance("web", 7);
        assert_eq!(base().check(), Ok(()));
        let long = "x".repeat(MAX_TEXT_BYTES + 1);
        for (field, wrong) in [
            ("service", Instance { service: "Web".into(), ..base() }),
            ("id", Instance { id: String::new(), ..base() }),
            ("id", Instance { id: "a\nb".into(), ..base() }),
            ("weight", Instance { weight: 257, ..base() }),
            ("address", Instance { address: "0.0.0.0".parse().unwrap(), ..base() }),
            ("address", Instance { address: "::1".parse().unwrap(), ..base() }),
            ("tags", Instance { tags: vec!["a".into(); MAX_TAGS + 1], ..base() }),
            ("tags", Instance { tags: vec!["a\u{7}".into()], ..base() }),
            ("meta", Instance { meta: [("k".to_owned(), long)].into(), ..base() }),
        ] {
            assert_eq!(wrong.check().unwrap_err().field, field);
        }
    }
}
