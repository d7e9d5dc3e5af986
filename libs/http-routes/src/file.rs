//! Files as editors and shells save them.

use crate::site::KeyTable;
use crate::values::ValidationError;

/// The most bytes of a file. The 4 MiB of sites can take six times as much when they are escaped.
pub const MAX_FILE_BYTES: usize = 32 << 20;

/// Parses TOML into the keys of a definition.
///
/// # Errors
/// With the line of a syntax error.
pub fn parse_table(text: &str) -> Result<KeyTable, ValidationError> {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    toml::from_str(text).map_err(|error: toml::de::Error| {
        let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
        ValidationError::new(format!("line {}", before.matches('\n').count() + 1), error.message())
    })
}

/// Decodes UTF-8, or UTF-16 with a byte order mark, which `>` writes in Windows PowerShell.
///
/// # Errors
/// With the first line that is in neither encoding.
pub fn decode(bytes: Vec<u8>) -> Result<String, ValidationError> {
    match bytes.as_slice() {
        [0xff, 0xfe, rest @ ..] => decode_utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => decode_utf16(rest, u16::from_be_bytes),
        _ => {
            String::from_utf8(bytes).map_err(|error| fault_after(&error.as_bytes()[..error.utf8_error().valid_up_to()]))
        }
    }
}

fn decode_utf16(bytes: &[u8], to_unit: fn([u8; 2]) -> u16) -> Result<String, ValidationError> {
    let (pairs, rest) = bytes.as_chunks();
    let mut text = String::with_capacity(pairs.len());

    for decoded in char::decode_utf16(pairs.iter().copied().map(to_unit)) {
        let character = decoded.map_err(|_| fault_after(text.as_bytes()))?;
        text.push(character);
    }
    if rest.is_empty() { Ok(text) } else { Err(fault_after(text.as_bytes())) }
}

fn fault_after(valid: &[u8]) -> ValidationError {
    let line = valid.split(|byte| *byte == b'\n').count();
    ValidationError::new(format!("line {line}"), "this is neither UTF-8 nor UTF-16")
}
