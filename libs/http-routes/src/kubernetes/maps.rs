//! Secrets and ConfigMaps in which the user chooses the keys. They are recognised by their shape, so that no others stay in memory.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::password::HtpasswdUser;

/// The most bytes of a ConfigMap with headers.
const MAX_HEADER_BYTES: usize = 2048;
/// More than the Base64 of any hash.
const MAX_ENCODED_HASH_BYTES: usize = 256;

/// The `data` of a Secret or a ConfigMap.
pub type DataMap = BTreeMap<String, Option<String>>;

/// The users in a Secret of the type `auth-map`; `None` if it is empty or has anything else.
#[must_use]
pub fn users(data: &DataMap) -> Option<Vec<HtpasswdUser>> {
    let mut users = Vec::new();
    for (name, encoded) in data {
        let encoded = encoded.as_ref().filter(|encoded| encoded.len() <= MAX_ENCODED_HASH_BYTES)?;
        let hash = String::from_utf8(STANDARD.decode(encoded).ok()?).ok()?;
        users.push(HtpasswdUser::try_from(format!("{name}:{hash}")).ok()?);
    }
    (!users.is_empty()).then_some(users)
}

/// The headers in a ConfigMap; `None` if it is empty or large, or has files.
#[must_use]
pub fn headers(data: &DataMap) -> Option<Vec<(String, String)>> {
    let mut remaining_bytes = MAX_HEADER_BYTES;
    let mut headers = Vec::new();
    for (name, value) in data {
        let value = value.as_deref().unwrap_or_default().trim();
        remaining_bytes = remaining_bytes.checked_sub(name.len() + value.len())?;
        if name.contains('.') || value.contains('\n') {
            return None;
        }
        headers.push((name.clone(), value.to_owned()));
    }
    (!headers.is_empty()).then_some(headers)
}
