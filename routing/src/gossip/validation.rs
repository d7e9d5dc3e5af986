//! Which record bodies are well formed.

use overlay_wire::gossip::document::ShardLimits;
use overlay_wire::gossip::edge::{EdgeRoles, EgressSources, PublishedTable};
use overlay_wire::gossip::networks::MAX_NETWORK_SHARDS;
use overlay_wire::gossip::{
    HostBody, HostZone, IdentitiesBody, NamesBody, NetworksBody, Record, RecordKind, RoutesBody, ServicesBody,
};
use overlay_wire::membership::PolicyStatus;
use overlay_wire::membership::certificate::decode_certificate_body;

/// The most REISSUED records of one issuer, one for each member. The oldest makes room for a new one.
pub(super) const MAX_REISSUED_SHARDS: u16 = 32;

/// Whether the body of a known kind decodes; bodies of unknown kinds stay opaque. So do the heads of documents, because
/// all members must store the same records.
pub(super) fn is_valid_body(record: &Record) -> bool {
    match record.key.kind {
        RecordKind::HOST => record.key.shard == 0 && (record.is_withdrawal() || HostBody::decode(&record.body).is_ok()),
        RecordKind::ROUTES => record.is_withdrawal() || RoutesBody::decode(&record.body).is_ok(),
        RecordKind::CERTIFICATE => {
            record.key.shard == 0 && (record.is_withdrawal() || decode_certificate_body(&record.body).is_ok())
        }
        RecordKind::ISSUER => record.key.shard == 0,
        RecordKind::REISSUED => {
            record.key.shard < MAX_REISSUED_SHARDS
                && (record.is_withdrawal() || decode_certificate_body(&record.body).is_ok())
        }
        RecordKind::POLICY_STATUS => {
            record.key.shard == 0 && (record.is_withdrawal() || PolicyStatus::decode(&record.body).is_ok())
        }
        RecordKind::NAMES => is_chunk(record, NamesBody::decode),
        RecordKind::IDENTITIES => is_chunk(record, IdentitiesBody::decode),
        RecordKind::SERVICES => is_chunk(record, ServicesBody::decode),
        RecordKind::ZONE => is_chunk(record, HostZone::decode),
        RecordKind::NETWORKS => {
            usize::from(record.key.shard) < MAX_NETWORK_SHARDS
                && (record.is_withdrawal() || NetworksBody::decode(&record.body).is_ok())
        }
        RecordKind::EDGE_STANCES => is_chunk(record, EdgeRoles::decode),
        RecordKind::EGRESS_SOURCES => is_chunk(record, EgressSources::decode),
        _ => true,
    }
}

fn is_chunk<B, E>(record: &Record, decode: fn(&[u8]) -> Result<B, E>) -> bool {
    ShardLimits::of(record.key.kind).is_some_and(|most| usize::from(record.key.shard) < most.in_records)
        && (record.is_withdrawal() || decode(&record.body).is_ok())
}
