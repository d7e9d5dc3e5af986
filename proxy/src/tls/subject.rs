//! The subject of a client's certificate, as text that no other subject has.
//!
//! Values are escaped by RFC 4514, section 2.4. The parts keep the certificate's order and are joined by `, `, which backends compare.

use x509_parser::objects::{oid_registry, oid2abbrev};
use x509_parser::x509::{AttributeTypeAndValue, X509Name};

pub(crate) fn text(name: &X509Name<'_>) -> String {
    let parts = name.iter().map(|part| part.iter().map(attribute).collect::<Vec<_>>().join(" + "));
    parts.collect::<Vec<_>>().join(", ")
}

fn attribute(attribute: &AttributeTypeAndValue<'_>) -> String {
    let kind = attribute.attr_type();
    let key = oid2abbrev(kind, oid_registry()).map_or_else(|_| format!("{kind:?}"), str::to_owned);
    match std::str::from_utf8(attribute.as_slice()) {
        Ok(value) => format!("{key}={}", escape(value)),
        Err(_) => {
            format!("{key}={}", attribute.as_slice().iter().map(|byte| format!("\\{byte:02X}")).collect::<String>())
        }
    }
}

fn escape(value: &str) -> String {
    let mut text = String::new();
    for (at, letter) in value.char_indices() {
        let is_at_end = at == 0 || at + 1 == value.len();
        match letter {
            '"' | '+' | ',' | ';' | '<' | '>' | '\\' => text.extend(['\\', letter]),
            '#' if at == 0 => text.push_str("\\#"),
            // A space at the end of a header would be lost, even behind a backslash.
            _ if letter.is_ascii_control() || letter == ' ' && is_at_end => {
                text.push_str(&format!("\\{:02X}", letter as u8))
            }
            _ => text.push(letter),
        }
    }
    text
}
