//! The canonical JSON of a device.

use std::collections::BTreeSet;
use std::net::IpAddr;

use overlay_config::PublicKey;
use overlay_wire::HostId;
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use overlay_wire::device::DeviceSpec;
use overlay_wire::service::SpecError;
use serde::{Deserialize, Serialize};

use super::{StoredText, malformed};

#[derive(Serialize, Deserialize)]
struct StoredDevice {
    host: HostId,
    public_key: PublicKey,
    addresses: Vec<IpAddr>,
    #[serde(default)]
    networks: BTreeSet<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    expires_unix: Option<u64>,
}

impl StoredText for DeviceSpec {
    const KINDS: &'static [DefinitionKind] = &[DefinitionKind::DEVICE];

    fn parse(key: &DefinitionId, text: &str) -> Result<Self, SpecError> {
        let stored = serde_json::from_str(text).map_err(|error| malformed(&error))?;
        let StoredDevice { host, public_key, mut addresses, networks, expires_unix } = stored;
        addresses.sort_unstable();

        let device = Self { host, public_key: public_key.0, addresses, networks, expires_unix };
        device.check(&key.name)?;
        Ok(device)
    }

    fn to_text(&self) -> String {
        let Self { host, public_key, addresses, networks, expires_unix } = self.clone();
        let stored = StoredDevice { host, public_key: PublicKey(public_key), addresses, networks, expires_unix };
        serde_json::to_string(&stored).expect("a device has only string keys")
    }
}
