//! The table in which every history keeps its flows: a recording, the findings of a shadow policy (one that is evaluated but not
//! enforced), and the last hour of a Kubernetes node.
//!
//! An *end* is a flow's source or destination. Ends that no rule's selector tells apart, such as replicas, are kept once.
//! A *kind* of flow is two ends, a protocol, a port and an outcome. It has a row for
//! each of its first pairs of addresses, because rules can name those too, and its last row stands for all further ones. Rows are only
//! appended, so a reader can page by position.

use std::collections::HashMap;
use std::hash::{Hash, Hasher as _};

use overlay_wire::Prefix;
use overlay_wire::policy::recorded::{RecordedEnd, RecordedEndKind, RecordedFlow, RecordingData};
use siphasher::sip::SipHasher13;

/// The approximate memory of an end and of each of its texts, without the text itself.
const END_BYTES: usize = 200;
const TEXT_BYTES: usize = 64;

#[derive(Debug, Default)]
pub(super) struct FlowTable {
    pub(super) recorded: RecordingData,
    /// The indexes of ends, by the fingerprint of what tells them apart.
    end_indexes: HashMap<u64, u32>,
    end_bytes: usize,
    /// The indexes of rows, by the fingerprint of their kind and addresses.
    row_indexes: HashMap<u64, u32>,
    /// The number of rows of each kind, and the index of its last.
    kinds: HashMap<u64, (u8, u32)>,
}

/// The outcome of looking for a flow's row.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RowLookup {
    Known(usize),
    /// The flow is the first of its kind.
    NewKind(usize),
    NewPair(usize),
}

impl RowLookup {
    pub(super) fn index(self) -> usize {
        let (Self::Known(index) | Self::NewKind(index) | Self::NewPair(index)) = self;
        index
    }
}

impl FlowTable {
    /// The index of an end. A new one is added if all ends then have at most `max_bytes`.
    pub(super) fn index_of(&mut self, end: &RecordedEnd, max_bytes: usize) -> Option<u32> {
        let id = end_fingerprint(end);
        if let Some(index) = self.end_indexes.get(&id) {
            return Some(*index);
        }

        let bytes = end_size(end);
        (self.end_bytes + bytes <= max_bytes).then(|| {
            self.end_bytes += bytes;
            self.recorded.ends.push(end.clone());
            *self.end_indexes.entry(id).or_insert(self.recorded.ends.len() as u32 - 1)
        })
    }

    /// Counts a flow between two addresses in its row. A kind gets up to `max_rows`; with 0, only an existing row is used.
    pub(super) fn insert(&mut self, flow: RecordedFlow, between: [Prefix; 2], max_rows: u8) -> Option<RowLookup> {
        let kind = kind_of(&flow);
        let id = fingerprint(&(kind, between));
        let rows = self.kinds.get(&kind).copied();
        let overflow_row = rows.filter(|(count, _)| *count >= max_rows).map(|(_, last)| last);
        if let Some(index) = self.row_indexes.get(&id).copied().or(overflow_row).map(|it| it as usize) {
            let [from, to] = self.address_ranges(&self.recorded.flows[index]);
            let widened = [from.widened_to(&between[0]), to.widened_to(&between[1])];
            let row = &mut self.recorded.flows[index];
            row.count = row.count.saturating_add(flow.count);
            if widened != [from, to] {
                row.between = Some(widened);
            }
            return Some(RowLookup::Known(index));
        }
        if max_rows == 0 {
            return None;
        }

        let index = self.recorded.flows.len();
        let row = RecordedFlow { between: None, ..flow };
        let between = (between != self.address_ranges(&row)).then_some(between);
        self.recorded.flows.push(RecordedFlow { between, ..row });
        self.row_indexes.insert(id, index as u32);
        self.kinds.insert(kind, (rows.map_or(0, |(count, _)| count) + 1, index as u32));
        Some(if rows.is_none() { RowLookup::NewKind(index) } else { RowLookup::NewPair(index) })
    }

    /// The two ends of one of the table's rows.
    pub(super) fn ends(&self, row: &RecordedFlow) -> [&RecordedEnd; 2] {
        [row.from, row.to].map(|index| &self.recorded.ends[index as usize])
    }

    fn address_ranges(&self, row: &RecordedFlow) -> [Prefix; 2] {
        row.between.unwrap_or_else(|| self.ends(row).map(|end| Prefix::host(end.address)))
    }
}

/// The fingerprint of a row's kind.
pub(super) fn kind_of(flow: &RecordedFlow) -> u64 {
    fingerprint(&RecordedFlow { count: 0, between: None, ..*flow })
}

/// The approximate memory of an end.
pub(super) fn end_size(end: &RecordedEnd) -> usize {
    let of_pod = end.pod.iter().flat_map(|it| it.labels.iter().chain(&it.namespace_labels));
    let labels = end.labels.iter().chain(of_pod).flat_map(|(key, value)| [key, value]);
    let ports = end.pod.iter().flat_map(|it| &it.ports).map(|(name, ..)| name);
    let siblings = end.siblings.iter().map(|(_, network)| network);
    let names = end.services.iter().chain(&end.domains).chain(&end.aliases).chain([&end.name, &end.host, &end.network]);

    let texts = labels
        .chain(end.weak_labels.entries())
        .chain(ports)
        .chain(siblings)
        .chain(names)
        .filter(|text| !text.is_empty());
    END_BYTES + texts.map(|text| TEXT_BYTES + text.len()).sum::<usize>()
}

/// The fingerprint of what tells an end from others. Replicas differ only in their names and addresses.
fn end_fingerprint(end: &RecordedEnd) -> u64 {
    let RecordedEnd {
        role,
        address,
        name,
        host,
        network,
        labels,
        weak_labels,
        services,
        domains,
        aliases,
        siblings,
        circumstance,
        pod,
    } = end;
    let own_identity = (!end.is_one_of_many()).then(|| (address, (*role == RecordedEndKind::Device).then_some(name)));
    let networks = Vec::from_iter(siblings.iter().map(|(_, network)| network));
    fingerprint(&(
        (role, address.is_ipv4(), own_identity, host, network, labels, weak_labels),
        (services, domains, aliases, networks, circumstance, pod),
    ))
}

pub(super) fn fingerprint(value: &impl Hash) -> u64 {
    let mut hasher = SipHasher13::new();
    value.hash(&mut hasher);
    hasher.finish()
}
