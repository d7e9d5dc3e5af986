//! The keys of devices that `device rm` has removed. They stay banned, so that neither an old cluster file nor a partition lets them in again.

use overlay_routing::definitions::{DefinitionEdit, Definitions};
use overlay_wire::definition::{Content, DefinitionId, DefinitionKind};
use overlay_wire::device::DeviceSpec;

use crate::stored::StoredText as _;
use crate::trial::possible_texts;

/// Whether a WireGuard key is banned.
#[must_use]
pub fn is_banned(store: &Definitions, public_key: &[u8; 32]) -> bool {
    store.register(&ban_id(public_key)).is_some()
}

/// Returns the edits that ban a device's key, and the keys to which its trials could go back.
#[must_use]
pub fn ban_keys_of(store: &Definitions, device: &DefinitionId, now_ms: u64) -> Vec<DefinitionEdit> {
    let versions = possible_texts(store, device, now_ms).filter_map(|text| DeviceSpec::parse(device, text).ok());
    let mut keys: Vec<[u8; 32]> = versions.map(|spec| spec.public_key).filter(|key| !is_banned(store, key)).collect();
    keys.sort_unstable();
    keys.dedup();

    // All bans have the same text, so two hosts that ban one key do not conflict.
    let content = Content { text: Some("{}".to_owned()), trial: None };
    keys.iter().map(|key| DefinitionEdit::Write { key: ban_id(key), base: None, content: content.clone() }).collect()
}

fn ban_id(public_key: &[u8; 32]) -> DefinitionId {
    let digits: Vec<String> = public_key.iter().map(|byte| format!("{byte:02x}")).collect();
    DefinitionId::new(DefinitionKind::DEVICE_BAN, digits.concat())
}
