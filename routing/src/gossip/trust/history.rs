//! The changes of membership since this host pinned a recovery key, so that a recovery can go back to the time before a theft.
//!
//! A thief chooses the dates in certificates, so each change has the time at which this host heard of it. A member without changes has
//! been as it is since the history began. A thief can also flood the history, so the most short-lived entries make room.

use std::collections::BTreeMap;

use overlay_wire::HostId;
use overlay_wire::codec::{DecodeError, Reader, put_socket_addr};
use overlay_wire::membership::join::{certificate, put_certificate};
use overlay_wire::membership::{Certificate, SignedCertificate};

use crate::cluster::MAX_MEMBERS;
use crate::lists::{list, put_list};
use crate::past_member::{LastContact, PastMember};

const MAX_CHANGES_PER_HOST: usize = 16;
const MAX_FORMER_MEMBERS: usize = MAX_MEMBERS;
const DAY_SECS: u64 = 86_400;

pub(in crate::gossip) struct MembershipHistory {
    /// Unix seconds, like all times here.
    began: u64,
    hosts: BTreeMap<HostId, HostHistory>,
}

#[derive(Default)]
struct HostHistory {
    /// Oldest first, and never empty.
    changes: Vec<HistoryEntry>,
    /// Set while the host is not a member.
    last_contact: Option<LastContact>,
}

struct HistoryEntry {
    at: u64,
    /// The host's certificate until then; `None` if it was not a member.
    before: Option<SignedCertificate>,
}

impl MembershipHistory {
    pub(super) fn new(began: u64) -> Self {
        Self { began, hosts: BTreeMap::new() }
    }

    pub(in crate::gossip) fn began(&self) -> u64 {
        self.began
    }

    pub(super) fn note_admission(&mut self, host: HostId, at: u64) {
        self.push(host, None, at).last_contact = None;
    }

    /// Notes a member's new certificate, unless it is a mere renewal.
    pub(super) fn note_certificate(&mut self, host: HostId, before: &SignedCertificate, new: &Certificate, at: u64) {
        let Certificate { ca, serial, not_before, not_after, .. } = before.certificate;
        if before.certificate != (Certificate { ca, serial, not_before, not_after, ..new.clone() }) {
            self.push(host, Some(before.clone()), at);
        }
    }

    pub(super) fn note_departure(&mut self, host: HostId, held: SignedCertificate, contact: LastContact, at: u64) {
        self.push(host, Some(held), at).last_contact = Some(contact);
        if self.hosts.len() > MAX_FORMER_MEMBERS && self.former().count() > MAX_FORMER_MEMBERS {
            // A thief's victim stayed long and has just left. The added day keeps a thief's own hosts from outweighing it by
            // leaving a little later.
            let weight = |past: &HostHistory| {
                let admission = past.changes.first().filter(|first| first.before.is_none());
                let stay = past.last_change().saturating_sub(admission.map_or(0, |change| change.at));
                stay.saturating_mul(DAY_SECS) / at.saturating_sub(past.last_change()).saturating_add(DAY_SECS)
            };
            if let Some((lightest, _)) = self.former().min_by_key(|(_, past)| weight(past)) {
                self.hosts.remove(&lightest);
            }
        }
    }

    /// Notes the removal of a short-lived host. It stays in the history only if it was once permanent, because a thief may have
    /// relabelled it.
    pub(super) fn note_removal(&mut self, host: HostId, held: SignedCertificate, contact: LastContact, at: u64) {
        let changes = self.hosts.get(&host).into_iter().flat_map(|past| &past.changes);
        let mut earlier = changes.filter_map(|change| change.before.as_ref());
        if earlier.any(|before| before.certificate.ephemeral_timeout().is_none()) {
            self.note_departure(host, held, contact, at);
        } else {
            self.hosts.remove(&host);
        }
    }

    /// The hosts that were cut off at or after a time, and are not members now.
    pub(in crate::gossip) fn former_members(&self, since: u64) -> impl Iterator<Item = PastMember> {
        self.former().filter(move |(_, past)| past.last_change() >= since).filter_map(move |(host, past)| {
            let last = past.changes.last()?.before.clone()?;
            let member = self.member_at(host, last, past.last_contact.clone()?, since);
            Some(PastMember { cut_off_at: Some(past.last_change()), ..member })
        })
    }

    /// Takes a member back to a time. A change in that very second is undone too.
    pub(in crate::gossip) fn member_at(
        &self,
        host: HostId,
        held: SignedCertificate,
        contact: LastContact,
        time: u64,
    ) -> PastMember {
        let changes = self.hosts.get(&host).into_iter().flat_map(|past| &past.changes);
        let mut later = changes.skip_while(|change| change.at < time).peekable();
        let admitted_at = later.peek().filter(|first| first.before.is_none()).map(|first| first.at);
        let certificate = later.find_map(|change| change.before.clone()).unwrap_or(held);
        PastMember { host, certificate, admitted_at, cut_off_at: None, contact }
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.began.to_be_bytes());
        put_list(out, self.hosts.iter(), |out, (host, past)| {
            out.extend_from_slice(&host.0);
            put_list(out, past.changes.iter(), |out, change| {
                out.extend_from_slice(&change.at.to_be_bytes());
                put_list(out, change.before.iter(), put_certificate);
            });
            put_list(out, past.last_contact.iter(), |out, contact| {
                put_list(out, contact.endpoints.iter().copied(), put_socket_addr);
                out.extend_from_slice(&[0; 8]);
            });
        });
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let began = reader.u64("start of the history")?;
        let hosts = list(reader, |reader| {
            let host = reader.host_id("host")?;
            let changes = list(reader, |reader| {
                Ok(HistoryEntry { at: reader.u64("time")?, before: list(reader, certificate)?.pop() })
            })?;
            let mut contacts = list(reader, |reader| {
                let endpoints = list(reader, |reader| reader.socket_addr("endpoint"))?;
                reader.u64("unused bytes")?;
                Ok(LastContact { endpoints })
            })?;
            Ok((host, HostHistory { changes, last_contact: contacts.pop() }))
        })?;
        Ok(Self { began, hosts: hosts.into_iter().collect() })
    }

    fn former(&self) -> impl Iterator<Item = (HostId, &HostHistory)> {
        self.hosts.iter().filter(|(_, past)| past.last_contact.is_some()).map(|(host, past)| (*host, past))
    }

    fn push(&mut self, host: HostId, before: Option<SignedCertificate>, at: u64) -> &mut HostHistory {
        let past = self.hosts.entry(host).or_default();
        // The clock may have gone back.
        let at = at.max(self.began).max(past.last_change());
        past.changes.push(HistoryEntry { at, before });

        let lasted = |index: &usize| past.changes[*index].at - past.changes[index - 1].at;
        if past.changes.len() > MAX_CHANGES_PER_HOST
            && let Some(shortest) = (1..MAX_CHANGES_PER_HOST).min_by_key(lasted)
        {
            past.changes.remove(shortest);
        }
        past
    }
}

impl HostHistory {
    fn last_change(&self) -> u64 {
        self.changes.last().map_or(0, |change| change.at)
    }
}
