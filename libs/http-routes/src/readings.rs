//! The *readings* of a request's path: all the paths that a server could take it for, if it is forwarded without normalisation.
//!
//! Servers decode, trim and resolve a path in different orders, and some do it twice. So the readings are the results of
//! any of these steps in any order.

use std::fmt::Write as _;

use crate::normalise::{self, MAX_TARGET_BYTES, decoded, decoded_where, is_plain, is_unreserved};

/// The most readings of one path. Paths of real applications have up to a few dozen.
const MAX_READINGS: usize = 96;
/// The most bytes of all of them, which bounds the time for matching them.
const MAX_TOTAL_BYTES: usize = 4 * MAX_TARGET_BYTES;

/// All readings of a path. Returns `None` if there are too many, or if one cannot be foreseen.
pub(crate) fn of(path: &str) -> Option<Vec<String>> {
    if !path.starts_with('/') || path.len() > MAX_TARGET_BYTES {
        return None;
    }

    let mut readings = vec![path.as_bytes().to_vec()];
    let mut next = 0;
    while let Some(reading) = readings.get(next) {
        for result in after_one_step(reading)? {
            if !readings.contains(&result) {
                readings.push(result);
            }
        }

        if readings.len() > MAX_READINGS || readings.iter().map(Vec::len).sum::<usize>() > MAX_TOTAL_BYTES {
            return None;
        }
        next += 1;
    }

    let mut spelled: Vec<String> = readings.iter().map(|reading| escape(reading)).collect();
    spelled.push(path.to_owned());
    spelled.extend(normalise::path(path).map(String::from));
    spelled.sort_unstable();
    spelled.dedup();
    Some(spelled)
}

fn after_one_step(path: &[u8]) -> Option<Vec<Vec<u8>>> {
    if path.windows(6).any(is_unicode_escape) {
        return None;
    }

    Some(vec![
        decoded(path),
        decoded_where(path, is_unreserved),
        decoded_where(path, |byte| byte != b'/'),
        path.iter().map(|byte| if *byte == b'\\' { b'/' } else { *byte }).collect(),
        path.iter().copied().filter(|byte| !byte.is_ascii_control()).collect(),
        join(segments(path).map(without_parameters)),
        join(segments(path).map(without_spaces)),
        join(segments(path).map(without_final_dots)),
        truncate(path),
        skip_authority(path),
        merge_slashes(path),
        resolve_dots(path)?,
    ])
}

/// IIS decodes `%u0061`, and then replaces characters by similar ones.
fn is_unicode_escape(text: &[u8]) -> bool {
    matches!(text, [b'%', b'u' | b'U', digits @ ..] if digits.iter().all(u8::is_ascii_hexdigit))
}

fn segments(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    path.split(|byte| *byte == b'/').skip(1)
}

fn join<'a>(segments: impl IntoIterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut path = Vec::new();
    for segment in segments {
        path.push(b'/');
        path.extend_from_slice(segment);
    }
    if path.is_empty() { vec![b'/'] } else { path }
}

fn without_parameters(segment: &[u8]) -> &[u8] {
    segment.split(|byte| *byte == b';').next().unwrap_or_default()
}

fn without_spaces(segment: &[u8]) -> &[u8] {
    let is_space = |letter: char| letter.is_whitespace() || letter == '\u{feff}';
    std::str::from_utf8(segment).map_or(segment, |text| text.trim_matches(is_space).as_bytes())
}

/// Windows ignores dots at the end of a file's name.
fn without_final_dots(segment: &[u8]) -> &[u8] {
    if segment == b".." {
        return segment;
    }
    let length = segment.iter().rposition(|byte| *byte != b'.').map_or(0, |last| last + 1);
    &segment[..length]
}

/// Ends a decoded path where a C string, a line or the path of a URL would end.
fn truncate(path: &[u8]) -> Vec<u8> {
    let end = path.iter().rposition(|byte| byte.is_ascii_control() || matches!(byte, b'?' | b'#'));
    path[..end.unwrap_or(path.len())].to_vec()
}

/// Parsers of URLs take the start of `//a/b` for a host.
fn skip_authority(path: &[u8]) -> Vec<u8> {
    if !path.starts_with(b"//") {
        return path.to_vec();
    }
    join(segments(path).skip_while(|segment| segment.is_empty()).skip(1))
}

fn merge_slashes(path: &[u8]) -> Vec<u8> {
    let mut merged = path.to_vec();
    merged.dedup_by(|byte, before| *byte == b'/' && *before == b'/');
    merged
}

/// Returns `None` for a path that climbs above the root, from where a file server could descend to anything.
fn resolve_dots(path: &[u8]) -> Option<Vec<u8>> {
    let mut kept = Vec::new();
    for segment in segments(path) {
        match segment {
            b"." => {}
            b".." => _ = kept.pop()?,
            _ => kept.push(segment),
        }
    }

    if path.ends_with(b"/.") || path.ends_with(b"/..") {
        kept.push(b"");
    }
    Some(join(kept))
}

/// Spells a reading as the paths of rules are spelled.
fn escape(path: &[u8]) -> String {
    let mut text = String::with_capacity(path.len());
    for &byte in path {
        if is_plain(byte) || byte == b'%' {
            text.push(byte.into());
        } else {
            let _ = write!(text, "%{byte:02X}");
        }
    }
    text
}
