//! Labels and tags that are too large for one record. The entry keeps what fits, and a marker with the hash of the remainder.
//!
//! Remainders travel in a document of their own. The record has the part that fits, and a marker as one more label or key.
//!
//! A container's weak labels are the last line of its remainder, after the pairs of lines. A reader that does not know them ignores a
//! line without a partner, so it neither takes them for real labels nor counts them against the limits.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use blake2::{Blake2s256, Digest};
use overlay_wire::gossip::edge::PublishedTable;
use overlay_wire::gossip::identities::{check_labels, fits_record};
use overlay_wire::gossip::{LabelSet, RecordKind, WeakLabels};
use overlay_wire::policy::weak_labels::is_weak_key;
use overlay_wire::service::Instance;

/// The key of the label, or of the metadata, whose value names the remainder.
const MARKER: &str = "overlay.more";
/// Bytes of a remainder in one entry.
const PART_BYTES: usize = 480;

/// Remainders by hash and part. A remainder is lines of text; labels and tags have no control characters.
pub(super) type RemainderParts = BTreeMap<(u64, u8), Vec<u8>>;

/// The remainders of one kind of entry.
pub(super) struct RemainderTable<const KIND: u16>;

/// The labels that do not fit IDENTITIES records.
pub(super) type MoreLabels = RemainderTable<{ RecordKind::MORE_LABELS.0 }>;
/// The tags and metadata that do not fit SERVICES records.
pub(super) type MoreTags = RemainderTable<{ RecordKind::MORE_TAGS.0 }>;

impl<const KIND: u16> PublishedTable for RemainderTable<KIND> {
    const KIND: RecordKind = RecordKind(KIND);
    type Key = (u64, u8);
    type Value = Vec<u8>;

    fn is_valid(_: &Self::Key, part: &Self::Value) -> bool {
        part.len() <= PART_BYTES
    }
}

/// The real labels that fit a record. Those with keys in `first` take precedence.
pub(super) fn shorten_labels<'a>(
    labels: &'a LabelSet,
    first: &BTreeSet<String>,
    remainders: &mut RemainderParts,
) -> Cow<'a, LabelSet> {
    if fits_record(labels) && !labels.keys().any(|key| key == MARKER || is_weak_key(key)) {
        return Cow::Borrowed(labels);
    }
    let (real, weak) = WeakLabels::split(labels);
    let mut all: Vec<(&String, &String)> = real.iter().collect();
    all.sort_by_key(|(key, _)| !first.contains(*key));
    let mut short = LabelSet::from([(MARKER.to_owned(), marker(0))]);
    let mut rest = Vec::new();
    for (key, value) in all {
        if key != MARKER {
            short.insert(key.clone(), value.clone());
            if fits_record(&short) {
                continue;
            }
            short.remove(key);
        }
        rest.extend([key.as_str(), value]);
    }

    let weak_line = Vec::from_iter(weak.entries().map(String::as_str)).join(" ");
    if !weak.is_empty() {
        rest.push(&weak_line);
    }
    short.insert(MARKER.to_owned(), insert(remainders, &rest));
    Cow::Owned(short)
}

/// All labels of a container; `None` while their remainder is missing.
pub(super) fn whole_labels(mut labels: LabelSet, remainders: &RemainderParts) -> Option<LabelSet> {
    let Some(marker) = labels.remove(MARKER) else { return Some(labels) };
    let lines = lines(remainders, &marker)?;
    labels.extend(pairs(&lines));
    check_labels(&labels).ok()?;

    let (_, weak_line) = lines.as_chunks::<2>();
    let weak = weak_line.iter().flat_map(|line| line.split_whitespace()).map(str::to_owned);
    Some(WeakLabels::from(Vec::from_iter(weak)).joined_with(labels))
}

/// Whether labels name a remainder.
pub(super) fn are_shortened(labels: &LabelSet) -> bool {
    labels.contains_key(MARKER)
}

/// An instance with the first tags and the metadata that fit a record.
pub(super) fn shorten_instance(instance: &Instance, remainders: &mut RemainderParts) -> Instance {
    if instance.fits_record() && !instance.meta.contains_key(MARKER) {
        return instance.clone();
    }
    let meta = BTreeMap::from([(MARKER.to_owned(), marker(0))]);
    let mut short = Instance { tags: Vec::new(), meta, ..instance.clone() };
    for tag in &instance.tags {
        short.tags.push(tag.clone());
        if !short.fits_record() {
            short.tags.pop();
            break;
        }
    }
    let tags = &instance.tags[short.tags.len()..];
    let count = tags.len().to_string();
    let mut rest: Vec<&str> = [&count].into_iter().chain(tags).map(String::as_str).collect();
    for (key, value) in &instance.meta {
        if key != MARKER {
            short.meta.insert(key.clone(), value.clone());
            if short.fits_record() {
                continue;
            }
            short.meta.remove(key);
        }
        rest.extend([key.as_str(), value]);
    }
    short.meta.insert(MARKER.to_owned(), insert(remainders, &rest));
    short
}

/// An instance with all its tags and metadata. While their remainder is missing it has those of its record, and still gets clients.
pub(super) fn whole_instance(mut instance: Instance, remainders: &RemainderParts) -> Instance {
    let Some(marker) = instance.meta.remove(MARKER) else { return instance };
    let whole = || {
        let lines = lines(remainders, &marker)?;
        let (count, rest) = lines.split_first()?;
        let (tags, meta) = rest.split_at_checked(count.parse().ok()?)?;
        let mut whole = instance.clone();
        whole.tags.extend_from_slice(tags);
        whole.meta.extend(pairs(meta));
        whole.check().is_ok().then_some(whole)
    };
    whole().unwrap_or(instance)
}

fn marker(hash: u64) -> String {
    format!("{hash:016x}")
}

fn hash(text: &[u8]) -> u64 {
    super::store::short_hash(&Blake2s256::digest(text).into())
}

/// Adds a remainder, and returns the value of its marker.
fn insert(remainders: &mut RemainderParts, lines: &[&str]) -> String {
    let text = lines.join("\n").into_bytes();
    let hash = hash(&text);
    remainders.extend((0..=u8::MAX).zip(text.chunks(PART_BYTES)).map(|(at, part)| ((hash, at), part.to_vec())));
    marker(hash)
}

fn lines(remainders: &RemainderParts, marker: &str) -> Option<Vec<String>> {
    let expected_hash = u64::from_str_radix(marker, 16).ok()?;
    let text: Vec<u8> =
        remainders.range((expected_hash, 0)..=(expected_hash, u8::MAX)).flat_map(|(_, part)| part).copied().collect();
    let text = String::from_utf8(text).ok().filter(|text| hash(text.as_bytes()) == expected_hash)?;
    Some(text.split('\n').map(str::to_owned).collect())
}

fn pairs(lines: &[String]) -> impl Iterator<Item = (String, String)> {
    lines.as_chunks().0.iter().map(|[key, value]| (key.clone(), value.clone()))
}

#[cfg(test)]
mod tests {
    use overlay_wire::gossip::identities::MAX_LABELS;

    use super::*;

    /// Completes labels as 0.6.0 does.
    fn without_weak_labels(mut labels: LabelSet, remainders: &RemainderParts) -> Option<LabelSet> {
        let marker = labels.remove(MARKER)?;
        labels.extend(pairs(&lines(remainders, &marker)?));
        check_labels(&labels).is_ok().then_some(labels)
    }

    #[test]
    fn weak_labels_arrive_and_an_older_reader_gets_exactly_the_real_ones() {
        let numbered = |count: usize, value: &str| -> LabelSet {
            (0..count).map(|n| (format!("{n:030}"), value.repeat(32))).collect()
        };
        for (real_count, weak_count) in [(0, 1), (1, 2), (8, 1), (MAX_LABELS, MAX_LABELS), (1, MAX_LABELS + 1)] {
            let (real, mut weak) = (numbered(real_count, "r"), WeakLabels::default());
            weak.extend(&numbered(weak_count, "w"));
            let (all, mut remainders) = (weak.joined_with(real.clone()), RemainderParts::new());

            let short = shorten_labels(&all, &BTreeSet::new(), &mut remainders).into_owned();
            assert!(fits_record(&short) && check_labels(&short).is_ok(), "{short:?}");
            assert_eq!(whole_labels(short.clone(), &RemainderParts::new()), None, "unknown until all are here");
            assert_eq!(whole_labels(short.clone(), &remainders), Some(all));
            assert_eq!(without_weak_labels(short, &remainders), Some(real));
        }
    }
}
