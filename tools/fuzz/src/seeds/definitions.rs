//! Seeds about the cluster's definitions: files, versions, and the messages that replicate them.

use overlay_wire::HostId;
use overlay_wire::definition::message::{
    DefinitionMessage, IdSubtree, OfferAck, OfferReply, SyncRequest, SyncResponse,
};
use overlay_wire::definition::{
    Content, DefinitionId, DefinitionKind, DefinitionVersion, EntryTrial, VersionAuthor, VersionBranch, VersionId,
    VersionSignature,
};
use overlay_wire::gossip::GossipMessage;

const SECRETS: &str = r#"format = 1
[site.a]
to = "a"
rule = [{ header.x-key.regex = 'a\d' }, { query = { token = "b", "q\n" = "\u200F" } }]
[mesh]
otlp = { secret = "OVERLAY_SECRET_A" }
"#;

pub(super) fn files() -> Vec<(&'static str, Vec<u8>)> {
    vec![
        ("example", include_bytes!("../../../../examples/cluster.toml").to_vec()),
        ("secrets", SECRETS.into()),
        ("utf-16", "\u{feff}[network.a]\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect()),
    ]
}

pub(super) fn versions() -> Vec<(&'static str, Vec<u8>)> {
    let host = HostId([3; 16]);
    let signature = VersionSignature { signer: host, at_ms: 7, bytes: [[9; 32]; 2] };
    let on_trial = DefinitionVersion {
        key: DefinitionId::new(DefinitionKind::NETWORK, "front"),
        rank: 7,
        content: Content { text: Some("{}".to_owned()), trial: Some(EntryTrial { until_ms: 9, before: None }) },
        history: vec![VersionBranch { id: 1, length: 2 }],
        imported_rank: 5,
        is_dismissed: false,
        at_ms: 7,
        author: VersionAuthor { host, name: "h1".to_owned() },
    };
    let removal =
        DefinitionVersion { content: Content { text: None, trial: None }, history: Vec::new(), ..on_trial.clone() };

    vec![("signed", on_trial.encode(Some(&signature))), ("imported-removal", removal.encode(None))]
}

pub(super) fn messages() -> Vec<(&'static str, Vec<u8>)> {
    let id = VersionId([7; 16]);
    let list = SyncRequest::List(IdSubtree::ROOT);
    let fetch = SyncRequest::Fetch(id, 1);
    let responses = vec![
        (list, SyncResponse::Digests(Box::new([[1; 16]; 16]))),
        (list, SyncResponse::Ids(vec![id])),
        (fetch, SyncResponse::Chunk { count: 2, bytes: vec![7; 40] }),
        (fetch, SyncResponse::Gone),
    ];

    let encode = |message| {
        let mut bytes = Vec::new();
        GossipMessage::Definitions(message).encode(&mut bytes);
        bytes
    };
    vec![
        ("definitions-offer", encode(DefinitionMessage::Offer([1; 16], OfferReply::Receipt(2)))),
        ("definitions-receipt", encode(DefinitionMessage::Receipt(2, OfferAck::Saved))),
        ("definitions-requests", encode(DefinitionMessage::Requests(1, vec![list, fetch]))),
        ("definitions-responses", encode(DefinitionMessage::Responses(1, responses))),
        ("definitions-lock", encode(DefinitionMessage::Lock(3))),
    ]
}
