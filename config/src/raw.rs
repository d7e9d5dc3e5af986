//! The file and the CLI layer as written: every value with its place, nothing checked against anything else.

use std::path::PathBuf;

use overlay_wire::Encapsulation;
use overlay_wire::policy::{DefaultPolicy, FilterRule, PolicySet};
use toml::de::DeTable;

use crate::endpoint::ConfiguredEndpoint;
use crate::key::PublicKey;
use crate::origin::ValueOrigins;
use crate::problem::{ConfigProblem, FileLocation};
use crate::reader::{HostLabel, Located, TomlSection, TomlSource, UnicastIp, UnicastPrefix, expect, integer};
use crate::schema::{
    ConfigSection, DnsConfig, HostPlumbingConfig, LimitsConfig, LogConfig, MetricsConfig, NodeConfig, OverlayConfig,
    PathsConfig, RelayConfig, ServicesConfig,
};
use crate::types::Grant;
use crate::{defaults, services};

type RawValue<T> = Option<Located<T>>;
type RawList<T> = Option<Located<Vec<Located<T>>>>;

/// A configuration file, with defaults for the keys that it does not write.
pub(crate) struct RawFile {
    /// Whether the file itself makes this host a member: it names the host, the pool or other members.
    pub(crate) is_static: bool,
    /// The problems for the keys that a static configuration needs and the file lacks.
    pub(crate) required: Vec<ConfigProblem>,
    /// Where the keys were written, except those of members and peers.
    pub(crate) origins: ValueOrigins,
    pub(crate) node: NodeConfig,
    pub(crate) overlay: OverlayConfig,
    pub(crate) plumbing: HostPlumbingConfig,
    pub(crate) members: Vec<RawMember>,
    pub(crate) peers: Vec<RawPeer>,
    pub(crate) policy: PolicySet,
    pub(crate) limits: LimitsConfig,
    pub(crate) paths: PathsConfig,
    pub(crate) log: LogConfig,
    pub(crate) relay: RelayConfig,
    pub(crate) metrics: MetricsConfig,
    pub(crate) dns: DnsConfig,
    pub(crate) services: ServicesConfig,
}

#[derive(Default)]
pub(crate) struct RawLayer {
    pub(crate) announce: RawList<UnicastPrefix>,
    pub(crate) encapsulation: RawValue<Encapsulation>,
    pub(crate) policy: RawPolicy,
    pub(crate) peers: Vec<RawPeer>,
    pub(crate) sets: Vec<RawMemberSettings>,
}

pub(crate) struct RawMember {
    pub(crate) path: String,
    pub(crate) place: FileLocation,
    pub(crate) name: RawValue<HostLabel>,
    pub(crate) identity: RawValue<PublicKey>,
    pub(crate) endpoint: RawValue<ConfiguredEndpoint>,
    pub(crate) allow: RawList<Grant>,
    pub(crate) encapsulation: RawValue<Encapsulation>,
}

pub(crate) struct RawPeer {
    pub(crate) path: String,
    pub(crate) place: FileLocation,
    pub(crate) name: RawValue<HostLabel>,
    pub(crate) allowed_ips: RawList<UnicastPrefix>,
    pub(crate) kind: RawPeerKind,
}

pub(crate) enum RawPeerKind {
    Wireguard {
        public_key: RawValue<PublicKey>,
        endpoint: RawValue<ConfiguredEndpoint>,
        preshared_key_file: RawValue<PathBuf>,
        persistent_keepalive: RawValue<u16>,
    },
    Gre {
        endpoint: RawValue<UnicastIp>,
        key: RawValue<u32>,
        checksum: RawValue<bool>,
        sequence: RawValue<bool>,
    },
    Ipip {
        endpoint: RawValue<UnicastIp>,
    },
}

/// A member's settings from the command line.
pub(crate) struct RawMemberSettings {
    pub(crate) name: RawValue<HostLabel>,
    pub(crate) endpoint: RawValue<ConfiguredEndpoint>,
    pub(crate) encapsulation: RawValue<Encapsulation>,
}

#[derive(Default)]
pub(crate) struct RawPolicy {
    pub(crate) place: Option<FileLocation>,
    pub(crate) default: RawValue<DefaultPolicy>,
    pub(crate) rules: RawList<FilterRule>,
}

const INLINE_SECRET: &str = "secrets are never written in the configuration";

pub(crate) fn read_file(source: &mut TomlSource<'_>) -> RawFile {
    let table = source.parse();
    // Anything after a syntax error is guesswork, so treat the whole text as empty.
    let table = if source.problems.is_empty() { table } else { DeTable::default() };
    let mut root = TomlSection::root(source, &table);
    let (mut origins, mut required) = (ValueOrigins::default(), Vec::new());
    origins.insert_written("", FileLocation { line: 0, ..root.place.clone() }, []);
    let mut endpoints = Vec::new();
    let mut node = NodeConfig::read_with(source, &mut root, &mut origins, |source, section| {
        endpoints = section.valid_elements("endpoints");
        section.refuse(source, "identity", INLINE_SECRET, "`identity_file`, the path of a file of mode 0600");
        required.extend(section.lacks("name", expect::NAME));
        required.extend(section.lacks("prefixes", "the prefixes of this host's containers, as in [\"10.42.1.0/24\"]"));
    });
    origins.set_written_endpoints(endpoints);
    let overlay = OverlayConfig::read_with(source, &mut root, &mut origins, |source, section| {
        section.refuse(source, "private_key", INLINE_SECRET, "`private_key_file`, the path of a file of mode 0600");
        required.extend(section.lacks("pool", "the prefixes all hosts share, as in [\"10.42.0.0/16\"]"));
    });
    let mut paths = PathsConfig::read(source, &mut root, &mut origins);
    // These two defaults depend on other keys.
    if origins.place("paths.socket").is_none() {
        paths.socket = paths.runtime_dir.join(defaults::SOCKET_NAME);
    }
    if origins.place("node.identity_file").is_none() {
        node.identity_file = paths.state_dir.join(defaults::IDENTITY_NAME);
    }
    let file = RawFile {
        // A rejected value still counts as written, so each of the three keys is either in `required` or present.
        is_static: required.len() < 3 || root.has("member"),
        required,
        node,
        overlay,
        paths,
        plumbing: HostPlumbingConfig::read_with(source, &mut root, &mut origins, |_, section| {
            section.retire("shortcut")
        }),
        members: root.tables(source, "member").into_iter().map(|section| member(source, section)).collect(),
        peers: root.tables(source, "peer").into_iter().map(|section| peer(source, section)).collect(),
        policy: PolicySet::read(source, &mut root, &mut origins),
        limits: LimitsConfig::read(source, &mut root, &mut origins),
        log: LogConfig::read(source, &mut root, &mut origins),
        relay: RelayConfig::read(source, &mut root, &mut origins),
        metrics: MetricsConfig::read(source, &mut root, &mut origins),
        dns: DnsConfig::read(source, &mut root, &mut origins),
        services: services::read(source, &mut root, &mut origins),
        origins,
    };
    root.finish(source);
    file
}

/// Reads the layer that the command line keeps: the keys it may change, and its format version.
pub(crate) fn read_layer(source: &mut TomlSource<'_>) -> RawLayer {
    let table = source.parse();
    if !source.problems.is_empty() {
        return RawLayer::default();
    }
    let mut root = TomlSection::root(source, &table);
    let version: RawValue<i64> = root.value(source, "version", "1 or 2, the versions this program knows", |value| {
        let version = integer(value)?;
        if matches!(version, 1 | 2) {
            Ok(version)
        } else {
            Err(format!("version {version} was written by another release"))
        }
    });
    if version.is_none() {
        root.missing(source, "version", "1");
        return RawLayer::default();
    }
    let mut raw = RawLayer::default();
    let mut node = root.table(source, "node");
    raw.announce = node.list(source, "announce", expect::PREFIX);
    node.finish(source);
    let mut overlay = root.table(source, "overlay");
    raw.encapsulation = overlay.text(source, "encapsulation", expect::ENCAPSULATION);
    overlay.finish(source);
    raw.policy = policy(source, &mut root);
    raw.peers = root.tables(source, "peer").into_iter().map(|section| peer(source, section)).collect();
    raw.sets = root.tables(source, "set").into_iter().map(|section| set(source, section)).collect();
    root.finish(source);
    raw
}

fn member(source: &mut TomlSource<'_>, mut section: TomlSection<'_>) -> RawMember {
    let member = RawMember {
        path: section.path.clone(),
        place: section.place.clone(),
        name: section.text(source, "name", expect::NAME),
        identity: section.text(source, "identity", expect::KEY),
        endpoint: section.text(source, "endpoint", expect::ENDPOINT),
        allow: section.list(source, "allow", expect::GRANT),
        encapsulation: section.text(source, "encapsulation", expect::ENCAPSULATION),
    };
    if member.name.is_none() {
        section.missing(source, "name", expect::NAME);
    }
    if member.identity.is_none() {
        section.missing(
            source,
            "identity",
            "the member's public identity, printed there by `overlayctl key public FILE`",
        );
    }
    if member.allow.is_none() {
        section.missing(source, "allow", "what the member may announce, as in [\"10.42.2.0/24\"]");
    }
    section.finish(source);
    member
}

fn peer(source: &mut TomlSource<'_>, mut section: TomlSection<'_>) -> RawPeer {
    let name = section.text(source, "name", expect::NAME);
    let allowed_ips = section.list(source, "allowed_ips", expect::PREFIX);
    let encapsulation: RawValue<Encapsulation> = section.text(source, "encapsulation", expect::ENCAPSULATION);
    let kind = match encapsulation.map_or(Encapsulation::Wireguard, |written| written.value) {
        Encapsulation::Wireguard => {
            for key in ["gre_key", "gre_checksum", "gre_sequence"] {
                section.refuse(source, key, "not a key of a WireGuard peer", "encapsulation = \"gre\" beside it");
            }
            let expected = "`preshared_key_file`, the path of a file of mode 0600";
            section.refuse(source, "preshared_key", INLINE_SECRET, expected);
            RawPeerKind::Wireguard {
                public_key: section.text(source, "public_key", expect::KEY),
                endpoint: section.text(source, "endpoint", expect::ENDPOINT),
                preshared_key_file: section.path(source, "preshared_key_file"),
                persistent_keepalive: section.integer(source, "persistent_keepalive", 0..=65_535),
            }
        }
        plain => {
            for key in ["public_key", "preshared_key_file", "persistent_keepalive"] {
                let what = format!("not a key of a peer with encapsulation {plain}");
                section.refuse(source, key, &what, "encapsulation = \"wireguard\" beside it");
            }
            let endpoint = section.text(source, "endpoint", expect::IP);
            if endpoint.is_none() {
                section.missing(source, "endpoint", expect::IP);
            }
            if plain == Encapsulation::Gre {
                RawPeerKind::Gre {
                    endpoint,
                    key: section.integer(source, "gre_key", 0..=4_294_967_295),
                    checksum: section.boolean(source, "gre_checksum"),
                    sequence: section.boolean(source, "gre_sequence"),
                }
            } else {
                for key in ["gre_key", "gre_checksum", "gre_sequence"] {
                    section.refuse(source, key, "not a key of an ipip peer", "encapsulation = \"gre\" beside it");
                }
                RawPeerKind::Ipip { endpoint }
            }
        }
    };
    if name.is_none() {
        section.missing(source, "name", expect::NAME);
    }
    if allowed_ips.is_none() {
        section.missing(source, "allowed_ips", "the prefixes behind the peer, as in [\"10.99.0.0/24\"]");
    }
    if matches!(kind, RawPeerKind::Wireguard { public_key: None, .. }) {
        section.missing(source, "public_key", expect::KEY);
    }
    let peer = RawPeer { path: section.path.clone(), place: section.place.clone(), name, allowed_ips, kind };
    section.finish(source);
    peer
}

fn set(source: &mut TomlSource<'_>, mut section: TomlSection<'_>) -> RawMemberSettings {
    let set = RawMemberSettings {
        name: section.text(source, "name", expect::NAME),
        endpoint: section.text(source, "endpoint", expect::ENDPOINT),
        encapsulation: section.text(source, "encapsulation", expect::ENCAPSULATION),
    };
    if set.name.is_none() {
        section.missing(source, "name", expect::NAME);
    }
    if set.encapsulation.is_none() && set.endpoint.is_none() {
        section.missing(source, "encapsulation", expect::ENCAPSULATION);
    }
    section.finish(source);
    set
}

fn policy(source: &mut TomlSource<'_>, root: &mut TomlSection<'_>) -> RawPolicy {
    let written = root.has("policy");
    let mut section = root.table(source, "policy");
    let policy = RawPolicy {
        place: written.then(|| section.place.clone()),
        default: section.text(source, "default", expect::DEFAULT_POLICY),
        rules: section.list(source, "rules", expect::RULE),
    };
    section.finish(source);
    policy
}
