//! Durations as Go programs write them: `1m30s`, `1.5h`, `250ms`, or a number of nanoseconds.

use std::time::Duration;

use overlay_wire::service::TimeSpan;

/// The units, with their nanoseconds.
const UNITS: [(&str, u64); 8] = [
    ("ns", 1),
    ("us", 1000),
    ("µs", 1000),
    ("μs", 1000),
    ("ms", 1_000_000),
    ("s", 1_000_000_000),
    ("m", 60_000_000_000),
    ("h", 3_600_000_000_000),
];

/// Parses a duration; `None` if it is invalid, negative, or longer than 500 years.
#[must_use]
pub fn duration(text: &str) -> Option<Duration> {
    let mut rest = text.strip_prefix('+').unwrap_or(text);
    if rest == "0" {
        return Some(Duration::ZERO);
    }
    let mut nanos = 0u64;
    let mut has_part = false;
    while !rest.is_empty() {
        let number = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let (digits, tail) = rest.split_at(number);
        let unit = tail.find(|c: char| c.is_ascii_digit() || c == '.').unwrap_or(tail.len());
        let (unit, tail) = tail.split_at(unit);
        let (_, scale) = UNITS.iter().find(|(name, _)| *name == unit)?;
        let (whole, part) = digits.split_once('.').unwrap_or((digits, ""));
        if whole.is_empty() && part.is_empty() || part.contains('.') {
            return None;
        }
        let whole = if whole.is_empty() { 0 } else { whole.parse::<u64>().ok()? };
        nanos = nanos.checked_add(whole.checked_mul(*scale)?)?;
        // Digits after the ninth are worth less than a nanosecond in every unit but the hour, and nobody relies on
        // them.
        let part: String = part.chars().take(9).collect();
        let fraction = part.parse::<u64>().unwrap_or(0) as u128 * u128::from(*scale) / 10u128.pow(part.len() as u32);
        nanos = nanos.checked_add(fraction as u64)?;
        rest = tail;
        has_part = true;
    }
    has_part.then(|| Duration::from_nanos(nanos))
}

/// The same in whole milliseconds, at least one unless it is zero; `None` beyond 49 days.
#[must_use]
pub fn span(time: Duration) -> Option<TimeSpan> {
    u32::try_from(time.as_nanos().div_ceil(1_000_000)).ok().map(TimeSpan::from_millis)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_of_go_are_read() {
        for (text, millis) in [
            ("0", 0),
            ("0s", 0),
            ("10s", 10_000),
            ("120000ms", 120_000),
            ("1.5h", 5_400_000),
            ("5m0s", 300_000),
            ("1h2m3s", 3_723_000),
            (".5s", 500),
            ("1500000us", 1500),
            ("+2s", 2000),
        ] {
            assert_eq!(duration(text), Some(Duration::from_millis(millis)), "{text}");
        }
        for bad in
            ["", "abc", "5", "-1s", "s", ".s", "1..2s", "1 s", "10d", "99999999999999999999s", "9999999999h", "+", "ü"]
        {
            assert_eq!(duration(bad), None, "{bad}");
        }
    }

    #[test]
    fn no_time_is_rounded_to_nothing() {
        assert_eq!(span(Duration::from_nanos(1)), Some(TimeSpan::from_millis(1)));
        assert_eq!(span(Duration::ZERO), Some(TimeSpan::ZERO));
        assert_eq!(span(Duration::from_secs(50 * 24 * 3600)), None);
    }
}
