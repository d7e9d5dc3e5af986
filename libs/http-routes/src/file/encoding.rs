//! The encodings in which editors and shells save a file.

use crate::values::Invalid;

/// Decodes UTF-8, or UTF-16 with a byte order mark, which `>` writes in Windows PowerShell.
///
/// # Errors
/// With the first line that is in neither encoding.
pub fn decode(bytes: Vec<u8>) -> Result<String, Invalid> {
    match bytes.as_slice() {
        [0xff, 0xfe, rest @ ..] => decode_utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => decode_utf16(rest, u16::from_be_bytes),
        _ => {
            String::from_utf8(bytes).map_err(|error| fault_after(&error.as_bytes()[..error.utf8_error().valid_up_to()]))
        }
    }
}

fn decode_utf16(bytes: &[u8], to_unit: fn([u8; 2]) -> u16) -> Result<String, Invalid> {
    let (pairs, rest) = bytes.as_chunks();
    let mut text = String::with_capacity(pairs.len());

    for decoded in char::decode_utf16(pairs.iter().copied().map(to_unit)) {
        let character = decoded.map_err(|_| fault_after(text.as_bytes()))?;
        text.push(character);
    }
    if rest.is_empty() { Ok(text) } else { Err(fault_after(text.as_bytes())) }
}

fn fault_after(valid: &[u8]) -> Invalid {
    let line = valid.split(|byte| *byte == b'\n').count();
    Invalid::new(format!("line {line}"), "this is neither UTF-8 nor UTF-16")
}

/// Removes a byte order mark, and ends all lines with `\n`, also inside strings of several lines.
pub(super) fn normalise(text: &str) -> String {
    text.trim_start_matches('\u{feff}').replace("\r\n", "\n").replace('\r', "\n")
}
