//! The body over join tokens, and the DNS names that may follow them.

use blake2::{Blake2s256, Digest};
use overlay_config::ConfiguredEndpoint;
use overlay_routing::membership::Token;

const ALPHABET: &[u8; 32] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZ234567";
const CHECKSUM_DOMAIN: &[u8] = b"overlay token checksum v1\0";
const CHECKSUM_BYTES: usize = 4;

/// A token's text, or its content: whatever parses prints to text that parses to the same value.
///
/// Mutation cannot guess a checksum, so each input is also tried as the content of a token whose checksum is right.
pub fn token(bytes: &[u8]) {
    check_text(&String::from_utf8_lossy(bytes));
    check_text(&text_of(bytes));
}

fn check_text(text: &str) {
    if let Ok(token) = text.parse::<Token>() {
        assert_eq!(token.to_text().parse(), Ok(token));
    }

    // The daemon splits the names off in the same way before it looks them up.
    for name in text.trim().split(Token::NAME_SEPARATOR).skip(1) {
        if let Ok(endpoint) = name.parse::<ConfiguredEndpoint>() {
            assert_eq!(endpoint.to_string().parse(), Ok(endpoint));
        }
    }
}

/// The text of a token with any content.
fn text_of(content: &[u8]) -> String {
    let hash = Blake2s256::new().chain_update(CHECKSUM_DOMAIN).chain_update(content).finalize();
    let bytes = [content, &hash[..CHECKSUM_BYTES]].concat();

    // Base32 writes five bytes as eight characters.
    let mut text = String::from("OVL1-");
    for group in bytes.chunks(5) {
        let mut padded = [0; 8];
        padded[..group.len()].copy_from_slice(group);
        let bits = u64::from_be_bytes(padded);
        for index in 0..(group.len() * 8).div_ceil(5) {
            let symbol = bits >> (59 - 5 * index) & 31;
            text.push(char::from(ALPHABET[symbol as usize]));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_of_text_and_of_content_are_the_same_token() {
        let from_text: Token = include_str!("../../corpus/token/text").parse().unwrap();
        assert_eq!(include_str!("../../corpus/token/names").parse(), Ok(from_text.clone()));
        assert_eq!(text_of(include_bytes!("../../corpus/token/content")).parse(), Ok(from_text));
    }
}
