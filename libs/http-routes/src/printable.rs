//! Keeps text from clients and other hosts from controlling the terminal that shows it.

/// Whether a character is a control character, a line or paragraph separator, or changes the direction of text (the
/// property `Bidi_Control` of Unicode).
#[must_use]
pub fn steers_terminal(character: char) -> bool {
    character.is_control()
        || matches!(character, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Writes such characters in JSON as escapes, so that programs read the same values. Line breaks stay.
#[must_use]
pub fn printable_json(json: &str) -> String {
    let mut text = String::with_capacity(json.len());
    for character in json.chars() {
        if character != '\n' && steers_terminal(character) {
            text.push_str(&format!("\\u{:04x}", u32::from(character)));
        } else {
            text.push(character);
        }
    }
    text
}
