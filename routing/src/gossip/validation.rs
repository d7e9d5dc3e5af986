//! Which record bodies are well formed.

use overlay_wire::gossip::edge::{EdgeDefinitions, EgressSources, Stances, Table};
use overlay_wire::gossip::identities::MAX_IDENTITY_SHARDS;
use overlay_wire::gossip::names::MAX_NAME_SHARDS;
use overlay_wire::gossip::networks::MAX_NETWORK_SHARDS;
use overlay_wire::gossip::services::{MAX_DEFINITION_SHARDS, MAX_SERVICE_SHARDS};
use overlay_wire::gossip::{
    DefinitionsBody, HostBody, IdentitiesBody, NamesBody, NetworksBody, Record, RecordKind, RoutesBody, ServicesBody,
};
use overlay_wire::membership::certificate::decode_certificate_body;
use overlay_wire::membership::{PolicyShard, PolicyStatus};

use super::reissued::MAX_REISSUED_SHARDS;

/// Whether the body of a known kind decodes; bodies of unknown kinds stay opaque.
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
        RecordKind::POLICY => record.is_withdrawal() || PolicyShard::decode(&record.body, record.key.shard).is_ok(),
        RecordKind::POLICY_STATUS => {
            record.key.shard == 0 && (record.is_withdrawal() || PolicyStatus::decode(&record.body).is_ok())
        }
        RecordKind::NAMES => {
            usize::from(record.key.shard) < MAX_NAME_SHARDS
                && (record.is_withdrawal() || NamesBody::decode(&record.body).is_ok())
        }
        RecordKind::IDENTITIES => {
            usize::from(record.key.shard) < MAX_IDENTITY_SHARDS
                && (record.is_withdrawal() || IdentitiesBody::decode(&record.body).is_ok())
        }
        RecordKind::SERVICES => {
            usize::from(record.key.shard) < MAX_SERVICE_SHARDS
                && (record.is_withdrawal() || ServicesBody::decode(&record.body).is_ok())
        }
        RecordKind::DEFINITIONS => {
            usize::from(record.key.shard) < MAX_DEFINITION_SHARDS
                && (record.is_withdrawal() || DefinitionsBody::decode(&record.body).is_ok())
        }
        RecordKind::NETWORKS => {
            usize::from(record.key.shard) < MAX_NETWORK_SHARDS
                && (record.is_withdrawal() || NetworksBody::decode(&record.body).is_ok())
        }
        RecordKind::EDGE_STANCES => is_piece::<Stances>(record),
        RecordKind::EGRESS_SOURCES => is_piece::<EgressSources>(record),
        RecordKind::EDGE_DEFINITIONS => is_piece::<EdgeDefinitions>(record),
        _ => true,
    }
}

fn is_piece<T: Table>(record: &Record) -> bool {
    usize::from(record.key.shard) < T::SHARDS && (record.is_withdrawal() || T::decode(&record.body).is_ok())
}
