//! The patterns of `domain:`. One is a name, `*.NAME` for all names below it, or `*` for every name.

/// The longest name, without a final dot (RFC 1035, section 2.3.4).
const MAX_BYTES: usize = 253;

/// Whether a text is a name that a rule can have: in lower case, without a final dot, and not an IPv4 address.
#[must_use]
pub fn is_name(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || matches!(byte, b'-' | b'_');
    let is_label = |label: &str| (1..=super::MAX_NAME_BYTES).contains(&label.len()) && label.bytes().all(is_allowed);
    let ends_in_number = text.rsplit('.').next().is_some_and(|last| last.bytes().all(|byte| byte.is_ascii_digit()));
    text.len() <= MAX_BYTES && text.split('.').all(is_label) && !ends_in_number
}

/// Reads a pattern in any case, with or without a final dot.
#[must_use]
pub fn parse(text: &str) -> Option<String> {
    let pattern = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
    (pattern == "*" || is_name(pattern.strip_prefix("*.").unwrap_or(&pattern))).then_some(pattern)
}

/// Whether a pattern covers a name in lower case.
#[must_use]
pub fn covers(pattern: &str, name: &str) -> bool {
    pattern.strip_prefix('*').map_or(pattern == name, |suffix| name.ends_with(suffix))
}

#[cfg(test)]
mod tests {
    use super::super::FilterRule;
    use super::*;

    #[test]
    fn wildcard_covers_whole_labels_below_its_name() {
        let names = ["example.com", "a.example.com", "a.b.example.com", "badexample.com", "example.com.evil"];
        let covered = |pattern| names.map(|name| covers(pattern, name));
        assert_eq!(covered("example.com"), [true, false, false, false, false]);
        assert_eq!(covered("*.example.com"), [false, true, true, false, false]);
        assert_eq!(covered("*"), [true; 5]);
    }

    #[test]
    fn domain_is_read_in_any_case_and_only_where_it_can_work() {
        let rule: FilterRule = "allow tcp/443 from a=b to domain:*.GitHub.com.".parse().unwrap();
        assert_eq!(rule.to_string(), "allow tcp/443 from a=b to domain:*.github.com");

        for end in
            ["", "a..b", "*a.b", "a.*.b", "192.0.2.1", "https://a.b", "a.b:443", "b\u{fc}cher.de", "a.b http GET"]
        {
            assert!(format!("allow tcp/80 from any to domain:{end}").parse::<FilterRule>().is_err(), "{end}");
        }
        assert!("allow tcp/80 from domain:a.b to any".parse::<FilterRule>().is_err());
    }
}
