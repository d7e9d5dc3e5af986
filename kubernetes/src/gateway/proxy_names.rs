//! The name of each set of proxies, which all its objects have.

use blake2::{Blake2s256, Digest as _};
use overlay_routes::kubernetes::ObjectKey;

/// The class of Ingresses that always exists. Hand-made classes share its proxies.
pub(super) const SHARED_CLASS: &str = "overlay";
const SHARED_PROXIES: &str = "overlay-ingress";
/// The longest name of a Service, and the longest value of a label.
const MAX_NAME_BYTES: usize = 63;

pub(super) fn hash(given: &str) -> String {
    Blake2s256::digest(given)[..8].iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The name of a Gateway's proxies. It is the Gateway's with `-overlay`, unless a Service cannot have that.
pub(super) fn name_for(gateway: &ObjectKey) -> ObjectKey {
    let given = &gateway.name;
    let plain = format!("{given}-overlay");
    // No plain name ends like a shortened one.
    let name = if suits_service(&plain) { plain } else { format!("overlay-{}", shortened(given, 32)) };
    ObjectKey::new(&gateway.namespace, &name)
}

/// The name of the proxies that a class of Ingresses has to itself.
pub(super) fn name_for_class(class: &str) -> String {
    if class == SHARED_CLASS {
        return SHARED_PROXIES.to_owned();
    }

    let plain = format!("{SHARED_PROXIES}-{class}");
    if suits_service(&plain) { plain } else { format!("{SHARED_PROXIES}-{}", shortened(class, 30)) }
}

pub(super) fn label_value(name: &str) -> String {
    if name.len() <= MAX_NAME_BYTES { name.to_owned() } else { hash(name) }
}

fn suits_service(name: &str) -> bool {
    name.len() <= MAX_NAME_BYTES && !name.contains('.') && name.starts_with(|c: char| c.is_ascii_lowercase())
}

fn shortened(name: &str, kept_characters: usize) -> String {
    let start: String = name.chars().take(kept_characters).map(|c| if c == '.' { '-' } else { c }).collect();
    format!("{start}-{}", hash(name))
}
