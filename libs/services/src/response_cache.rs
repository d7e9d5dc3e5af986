//! A cache of other DNS servers' responses, positive (RFC 1035, section 7.4) and negative (RFC 2308).
//!
//! A response is kept whole, for the lowest TTL in it. It answers only the query that it was for, so no record of it can answer for another
//! name.

use std::collections::BTreeMap;
use std::time::Instant;

use domain::base::Message;
use domain::base::iana::{OptRcode, Rtype};

/// The most that the cache holds.
const MAX_BYTES: usize = 8 << 20;
/// An estimate of the memory that an entry takes beside its key and response.
const ENTRY_BYTES: usize = 200;
const MAX_SECONDS: u32 = 3600;
/// The limit for "no such name" and "no such record". People often create a record just after they have missed it.
const MAX_NEGATIVE_SECONDS: u32 = 60;
/// The bytes from the start of a record's TTL to its data.
const TTL_TO_DATA_BYTES: usize = 6;

/// Responses by a key of the caller's choice.
///
/// It has two generations. When the young one is full, the old one is dropped, so entries that are in use survive.
#[derive(Debug, Default)]
pub struct DnsResponseCache {
    young: BTreeMap<Vec<u8>, CachedResponse>,
    young_bytes: usize,
    old: BTreeMap<Vec<u8>, CachedResponse>,
}

#[derive(Debug)]
struct CachedResponse {
    bytes: Vec<u8>,
    /// The offset and the value of each TTL.
    ttls: Vec<(usize, u32)>,
    received: Instant,
    lifetime_seconds: u32,
}

impl DnsResponseCache {
    /// Returns a response that has not expired, with its TTLs lowered by its age.
    pub fn get(&mut self, key: &[u8], now: Instant) -> Option<Vec<u8>> {
        if let Some(entry) = self.young.get(key) {
            return entry.aged(now);
        }
        let (key, entry) = self.old.remove_entry(key)?;
        let response = entry.aged(now)?;
        self.keep(key, entry);
        Some(response)
    }

    /// Keeps a response, unless it is a failure, is truncated, or gives no time for which it holds.
    pub fn insert(&mut self, key: Vec<u8>, response: &[u8], now: Instant) {
        if let Some(entry) = CachedResponse::parse(response, now) {
            self.old.remove(&key);
            self.keep(key, entry);
        }
    }

    fn keep(&mut self, key: Vec<u8>, entry: CachedResponse) {
        let key_bytes = key.len();
        let size = |entry: &CachedResponse| ENTRY_BYTES + key_bytes + entry.bytes.len() + size_of_val(&entry.ttls[..]);
        if let Some(replaced) = self.young.remove(&key) {
            self.young_bytes -= size(&replaced);
        }
        if self.young_bytes + size(&entry) > MAX_BYTES / 2 {
            self.old = std::mem::take(&mut self.young);
            self.young_bytes = 0;
        }
        self.young_bytes += size(&entry);
        self.young.insert(key, entry);
    }
}

impl CachedResponse {
    fn parse(bytes: &[u8], received: Instant) -> Option<Self> {
        let message = Message::from_slice(bytes).ok()?;
        let code = message.opt_rcode();
        if message.header().tc() || ![OptRcode::NOERROR, OptRcode::NXDOMAIN].contains(&code) {
            return None;
        }

        let answers = message.answer().ok()?;
        let authorities = message.authority().ok()?;
        let mut ttls = Vec::new();
        let mut has_soa = false;
        for (mut section, is_authority) in [(answers, false), (authorities, true), (message.additional().ok()?, false)]
        {
            while let Some(record) = section.next() {
                let record = record.ok()?;
                let end = section.pos();
                // The TTL field of an OPT record holds flags.
                if record.rtype() == Rtype::OPT {
                    continue;
                }

                // A TTL with its highest bit set counts as zero (RFC 2181, section 8).
                let mut ttl = Some(record.ttl().as_secs()).filter(|ttl| ttl >> 31 == 0)?;
                if is_authority && record.rtype() == Rtype::SOA {
                    // The last field of the SOA limits the life of a denial (RFC 2308, section 5).
                    ttl = ttl.min(u32::from_be_bytes(*bytes.get(..end)?.last_chunk()?));
                    has_soa = true;
                }
                ttls.push((end.checked_sub(usize::from(record.rdlen()) + TTL_TO_DATA_BYTES)?, ttl));
            }
        }

        let is_positive = code == OptRcode::NOERROR && message.header_counts().ancount() > 0;
        let limit = match (has_soa, is_positive) {
            (true, _) => MAX_NEGATIVE_SECONDS,
            (false, true) => MAX_SECONDS,
            (false, false) => return None,
        };
        let lifetime_seconds = ttls.iter().map(|(_, ttl)| *ttl).fold(limit, u32::min);
        (lifetime_seconds > 0).then(|| Self { bytes: bytes.to_vec(), ttls, received, lifetime_seconds })
    }

    fn aged(&self, now: Instant) -> Option<Vec<u8>> {
        let age = u32::try_from(now.saturating_duration_since(self.received).as_secs()).ok()?;
        if age >= self.lifetime_seconds {
            return None;
        }
        let mut response = self.bytes.clone();
        for (offset, ttl) in &self.ttls {
            *response.get_mut(*offset..)?.first_chunk_mut()? = (ttl - age).to_be_bytes();
        }
        Some(response)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;

    const SERVFAIL: u8 = 2;
    const NXDOMAIN: u8 = 3;

    fn record(kind: u8, ttl: u32, data: &[u8]) -> Vec<u8> {
        [&[0xc0, 12, 0, kind, 0, 1][..], &ttl.to_be_bytes(), &[0, data.len() as u8], data].concat()
    }

    fn address(ttl: u32) -> Vec<u8> {
        record(1, ttl, &[203, 0, 113, 7])
    }

    fn soa(ttl: u32, minimum: u32) -> Vec<u8> {
        record(6, ttl, &[&[0; 18][..], &minimum.to_be_bytes()].concat())
    }

    /// It ends with an OPT record whose DO bit is set.
    fn response(code: u8, answers: &[Vec<u8>], authorities: &[Vec<u8>]) -> Vec<u8> {
        let header = [0, 0, 0x81, 0x80 | code, 0, 1, 0, answers.len() as u8, 0, authorities.len() as u8, 0, 1];
        let options = [0, 0, 41, 4, 0, 0, 0, 0x80, 0, 0, 0];
        [&header[..], b"\x03www\x03org\0\0\x01\0\x01", &answers.concat(), &authorities.concat(), &options].concat()
    }

    fn after(seconds: u64, response: &[u8]) -> Option<Vec<u8>> {
        let (mut cache, now) = (DnsResponseCache::default(), Instant::now());
        cache.insert(vec![1], response, now);
        assert_eq!(cache.get(&[2], now), None);
        cache.get(&[1], now + Duration::from_secs(seconds))
    }

    #[test]
    fn answer_ages_and_ends_with_its_lowest_ttl_or_after_an_hour() {
        let fresh = response(0, &[address(300), address(30)], &[]);
        assert_eq!(after(29, &fresh), Some(response(0, &[address(271), address(1)], &[])));
        assert_eq!(after(30, &fresh), None);

        let lasting = response(0, &[address(86_400)], &[]);
        assert!(after(3599, &lasting).is_some() && after(3600, &lasting).is_none());
    }

    #[test]
    fn denial_lasts_as_its_soa_says_and_a_minute_at_most() {
        for code in [0, NXDOMAIN] {
            assert_eq!(after(9, &response(code, &[], &[soa(300, 10)])), Some(response(code, &[], &[soa(1, 10)])));
            assert_eq!(after(10, &response(code, &[], &[soa(300, 10)])), None);
            assert_eq!(after(10, &response(code, &[], &[soa(10, 300)])), None);
            assert_eq!(after(60, &response(code, &[], &[soa(300, 300)])), None);
            assert_eq!(after(0, &response(code, &[], &[])), None);
        }
    }

    #[test]
    fn failed_truncated_and_timeless_responses_are_not_kept() {
        let mut truncated = response(0, &[address(300)], &[]);
        truncated[2] |= 2;
        let failed = response(SERVFAIL, &[], &[soa(300, 300)]);
        for response in [truncated, failed, response(0, &[address(0)], &[]), response(0, &[address(1 << 31)], &[])] {
            assert_eq!(after(0, &response), None, "{response:?}");
        }
    }

    #[test]
    fn flood_of_names_stays_within_the_bound_and_leaves_a_name_in_use() {
        let (mut cache, now) = (DnsResponseCache::default(), Instant::now());
        let response = response(0, &[address(300)], &[]);
        cache.insert(b"in use".to_vec(), &response, now);
        for number in 0..100_000_u32 {
            cache.insert(number.to_be_bytes().to_vec(), &response, now);
            assert!(number % 1000 != 0 || cache.get(b"in use", now).is_some());
        }
        assert!((cache.young.len() + cache.old.len()) * (ENTRY_BYTES + response.len()) <= MAX_BYTES);
        assert_eq!(cache.get(&[0; 4], now), None);
    }

    proptest! {
        #[test]
        fn damaged_response_keeps_its_length_or_is_not_kept(at in 0..85_usize, byte: u8, seconds in 0..400_u64) {
            let mut damaged = response(0, &[address(300)], &[soa(300, 300)]);
            damaged[at] = byte;
            prop_assert!(after(seconds, &damaged).is_none_or(|kept| kept.len() == damaged.len()));
        }
    }
}
