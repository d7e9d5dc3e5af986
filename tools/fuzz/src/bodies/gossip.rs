//! Bodies over gossip formats: one encoding per value, so whatever decodes encodes back to the same bytes.

use overlay_wire::gossip::codec::Reader;
use overlay_wire::gossip::endpoint_names;
use overlay_wire::gossip::envelope::{Envelope, IntroduceAckContent, IntroduceContent, SealedContent};
use overlay_wire::gossip::identities::{LabelsByAddress, place};
use overlay_wire::gossip::pods::{decode_workload, encode_workload};
use overlay_wire::gossip::reach::ReachBody;
use overlay_wire::gossip::{GossipMessage, HostBody, IdentitiesBody, NamesBody, NetworksBody, Record, RoutesBody};
use overlay_wire::relay::{RelayHeader, hello, parse_hello};

/// The clear envelope, and the contents sealed in it.
pub fn envelope(bytes: &[u8]) {
    if let Ok(envelope) = Envelope::parse(bytes) {
        let (header, ciphertext) = match envelope {
            Envelope::Sealed { header, ciphertext, .. }
            | Envelope::Introduce { header, ciphertext, .. }
            | Envelope::IntroduceAck { header, ciphertext, .. }
            | Envelope::Join { header, ciphertext, .. }
            | Envelope::JoinAck { header, ciphertext, .. } => (header, ciphertext),
        };
        assert_eq!([header, ciphertext].concat(), bytes);
    }
    if let Ok((header, inner)) = RelayHeader::parse(bytes) {
        assert_eq!([&header.emit(), inner].concat(), bytes);
    }
    if let Ok(host) = parse_hello(bytes) {
        assert_eq!(hello(host), bytes);
    }
    if let Ok(content) = SealedContent::decode(bytes) {
        assert_eq!(content.encode(), bytes);
    }
    if let Ok(content) = IntroduceContent::decode(bytes) {
        assert_eq!(content.encode(), bytes);
    }
    if let Ok(content) = IntroduceAckContent::decode(bytes) {
        assert_eq!(content.encode(), bytes);
    }
}

/// Messages.
pub fn message(bytes: &[u8]) {
    if let Ok(message) = GossipMessage::decode(bytes) {
        let mut again = Vec::new();
        message.encode(&mut again);
        assert_eq!(again, bytes);
    }
}

/// Records and their bodies.
pub fn record(bytes: &[u8]) {
    let mut reader = Reader::new(bytes);
    if let Ok(record) = Record::decode(&mut reader) {
        let mut again = Vec::new();
        record.encode(&mut again);
        assert_eq!(again.len(), record.encoded_len());
        assert_eq!([&again, reader.rest()].concat(), bytes);
    }
    if let Ok(body) = HostBody::decode(bytes) {
        assert_eq!(body.encode().as_deref(), Ok(bytes));
    }
    if let Ok(body) = NamesBody::decode(bytes) {
        assert_eq!(body.encode().as_deref(), Ok(bytes));
    }
    if let Ok(body) = IdentitiesBody::decode(bytes) {
        assert_eq!(body.encode().as_deref(), Ok(bytes));
        let all: LabelsByAddress = body.iter().map(|(address, labels)| (address, labels.clone())).collect();
        // What fitted one record stays in it, and alone it needs no more.
        let again = place(vec![body.clone()], &all);
        assert_eq!((again.pieces, again.left_out), (vec![body], 0));
        let overlay_wire::gossip::chunks::ChunkPlacement { pieces, left_out } = place(Vec::new(), &all);
        assert!(left_out == 0 && pieces.len() <= 2 && pieces.iter().all(|piece| piece.encode().is_ok()));
    }
    if let Ok(occupant) = decode_workload(bytes) {
        assert!(encode_workload(&occupant).is_ok_and(|again| bytes.starts_with(&again)));
    }
    if let Ok(names) = endpoint_names::decode(bytes) {
        assert!(bytes.starts_with(&endpoint_names::encode(&names)));
    }
    if let Some(body) = ReachBody::decode(bytes).ok().filter(|body| *body != ReachBody::default()) {
        assert_eq!(ReachBody::decode(&body.encode()), Ok(body));
    }
    if let Ok(body) = RoutesBody::decode(bytes) {
        assert_eq!(body.encode().as_deref(), Ok(bytes));
    }
    if let Ok(body) = NetworksBody::decode(bytes) {
        assert_eq!(body.encode(), bytes);
        if body.extension.is_empty() && !body.networks.is_empty() {
            assert_eq!(NetworksBody::pack(&body.networks).as_deref(), Ok([bytes.to_vec()].as_slice()));
        }
    }
}
