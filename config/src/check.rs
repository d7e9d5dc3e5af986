//! Turns raw values into checked ones: layers the file over the membership and the CLI layer over both, then checks
//! values against each other.

mod cross;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use overlay_wire::ShellWord;
use overlay_wire::policy::PolicySet;
use overlay_wire::{Encapsulation, Prefix};

use crate::endpoint::{ConfiguredEndpoint, EndpointOwner, HostName};
use crate::membership::MembershipLayer;
use crate::origin::{OriginLayer, ValueOrigins};
use crate::problem::{ConfigProblem, ConfigProblems, FileLocation};
use crate::raw::{self, RawFile, RawLayer, RawMember, RawPeer, RawPeerKind};
use crate::reader::{Located, TomlSource};
use crate::schema::ConfigSection;
use crate::services;
use crate::types::{Config, ForeignKind, ForeignPeer, MemberConfig, MembershipMode, NodeConfig, OverlayConfig};

/// The largest configuration text read, in bytes: thousands of members fit.
const MAX_TEXT_BYTES: u64 = 4 << 20;

impl Config {
    /// Checks a configuration text. `name` identifies it in problems.
    ///
    /// # Errors
    /// Every problem found.
    pub fn parse(text: &str, name: &str) -> Result<Self, ConfigProblems> {
        Self::parse_layers(text, name, None)
    }

    /// Checks a configuration text with the layer of the command line merged over it.
    ///
    /// # Errors
    /// Every problem found in either, and every value that both set.
    pub fn parse_layers(text: &str, name: &str, layer: Option<(&str, &str)>) -> Result<Self, ConfigProblems> {
        Self::parse_all(text, name, None, layer)
    }

    /// Checks a configuration text over a membership, with the layer of the command line merged over it.
    ///
    /// # Errors
    /// Every problem found in either, and every value that two of them set.
    pub fn parse_all(
        text: &str,
        name: &str,
        membership: Option<&MembershipLayer>,
        layer: Option<(&str, &str)>,
    ) -> Result<Self, ConfigProblems> {
        let mut source = TomlSource::new(name, text);
        let mut file = raw::read_file(&mut source);
        let origins = std::mem::take(&mut file.origins);
        let mut checker = ConfigChecker { problems: source.problems, origins, named: BTreeMap::new() };
        let cli = layer.map(|(text, name)| {
            let mut source = TomlSource::new(name, text);
            let raw = raw::read_layer(&mut source);
            checker.problems.append(&mut source.problems);
            raw
        });
        checker.finish(file, membership, cli.unwrap_or_default())
    }

    /// Reads and checks a configuration file and the CLI layer in its state directory, where there is one.
    ///
    /// # Errors
    /// When a file cannot be read, and every problem found in them.
    pub fn load(path: &Path) -> Result<Self, ConfigProblems> {
        Self::load_text(&Self::text(path)?, path, None)
    }

    /// Checks a configuration text as the file `path` over a membership, with the CLI layer in its state directory, where
    /// there is one.
    ///
    /// # Errors
    /// When the layer cannot be read, and every problem found.
    pub fn load_text(text: &str, path: &Path, membership: Option<&MembershipLayer>) -> Result<Self, ConfigProblems> {
        let name = path.display().to_string();
        // The state directory is known only from the file itself.
        let layer_path = state_dir(text, &name).join("cli-layer.toml");
        if !layer_path.exists() {
            return Self::parse_all(text, &name, membership, None);
        }
        let layer = read_text(&layer_path)?;
        Self::parse_all(text, &name, membership, Some((&layer, &layer_path.display().to_string())))
    }

    /// The text of a configuration file.
    ///
    /// # Errors
    /// When the file cannot be read.
    pub fn text(path: &Path) -> Result<String, ConfigProblems> {
        crate::stack::text_of(path, read_text).unwrap_or_else(|| read_text(path))
    }

    /// The text of a configuration file; a missing file is an empty one.
    ///
    /// # Errors
    /// When there is a file that cannot be read.
    pub fn text_or_empty(path: &Path) -> Result<String, ConfigProblems> {
        crate::stack::text_of(path, read_text).unwrap_or_else(|| match std::fs::symlink_metadata(path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(String::new()),
            _ => read_text(path),
        })
    }

    /// Splits the pool into the ranges that this host routes as a whole, and those of which it routes only the parts that members own.
    /// A Kubernetes node has the second kind: most clusters never use their range for outside members, and real machines may be there.
    #[must_use]
    pub fn split_pool(&self) -> (Vec<Prefix>, Vec<Prefix>) {
        let is_own = |range: &&Prefix| self.node.prefixes.iter().any(|own| range.covers(own));
        self.overlay.pool.iter().partition(|range| !self.node.is_kubernetes_node || is_own(range))
    }

    /// The state directory that a configuration text names, even if the text has other errors.
    #[must_use]
    pub fn state_dir_of(text: &str, path: &Path) -> PathBuf {
        state_dir(text, &path.display().to_string())
    }

    /// The control socket that a configuration text names, even if the text has other errors.
    #[must_use]
    pub fn socket_of(text: &str) -> PathBuf {
        raw::read_file(&mut TomlSource::new("", text)).paths.socket
    }

    /// Reads and checks a configuration file alone.
    ///
    /// # Errors
    /// When the file cannot be read, and every problem found in it.
    pub fn load_file(path: &Path) -> Result<Self, ConfigProblems> {
        Self::parse(&read_text(path)?, &path.display().to_string())
    }
}

/// Reads a configuration text of bounded size.
///
/// # Errors
/// When the file cannot be read, is too large or is not UTF-8.
pub(crate) fn read_text(path: &Path) -> Result<String, ConfigProblems> {
    let problem = |what: String, expected: &str| {
        let place = FileLocation { file: path.display().to_string().into(), line: 0 };
        ConfigProblems(vec![ConfigProblem {
            place,
            key: String::new(),
            what,
            expected: expected.to_owned(),
            in_file: None,
        }])
    };
    let metadata = std::fs::metadata(path).map_err(|error| ConfigProblems::unreadable(path, &error))?;
    if !metadata.is_file() || metadata.len() > MAX_TEXT_BYTES {
        return Err(problem("not a regular file of at most 4 MiB".to_owned(), "a configuration file"));
    }
    std::fs::read_to_string(path).map_err(|error| ConfigProblems::unreadable(path, &error))
}

fn state_dir(text: &str, name: &str) -> PathBuf {
    raw::read_file(&mut TomlSource::new(name, text)).paths.state_dir
}

/// Collects problems and origins as values are processed.
struct ConfigChecker {
    problems: Vec<ConfigProblem>,
    origins: ValueOrigins,
    /// Endpoints that are written as names.
    named: BTreeMap<EndpointOwner, HostName>,
}

impl ConfigChecker {
    /// Unwraps an optional value and records its origin.
    fn optional<T>(&mut self, key: &str, value: Option<Located<T>>) -> Option<T> {
        let located = value?;
        self.origins.0.insert(key.to_owned(), (OriginLayer::File, located.place));
        Some(located.value)
    }

    /// Takes a list; each element's place is kept under `KEY[INDEX]` for the cross checks.
    fn list<T, U>(&mut self, key: &str, list: Option<Located<Vec<Located<T>>>>, convert: impl Fn(T) -> U) -> Vec<U> {
        let Some(list) = self.optional(key, list) else { return Vec::new() };
        let mut values = Vec::with_capacity(list.len());
        for (index, element) in list.into_iter().enumerate() {
            self.origins.0.insert(format!("{key}[{index}]"), (OriginLayer::File, element.place));
            values.push(convert(element.value));
        }
        values
    }

    /// Takes an endpoint; one that is written as a name has no address yet.
    fn endpoint(
        &mut self,
        key: &str,
        value: Option<Located<ConfiguredEndpoint>>,
        whose: EndpointOwner,
    ) -> Option<SocketAddr> {
        match self.optional(key, value)? {
            ConfiguredEndpoint::Address(address) => Some(address),
            ConfiguredEndpoint::Name(name) => {
                self.named.insert(whose, name);
                None
            }
        }
    }

    fn problem(&mut self, key: &str, what: String, expected: &str) {
        let place = self.place(key);
        self.problems.push(ConfigProblem {
            place,
            key: shown(key),
            what,
            expected: expected.to_owned(),
            in_file: None,
        });
    }

    /// The place of a key, or of the nearest written key above it.
    fn place(&self, key: &str) -> FileLocation {
        let mut key = key;
        loop {
            if let Some((_, place)) = self.origins.0.get(key) {
                return place.clone();
            }
            match key.rfind(['.', '[']) {
                Some(end) => key = &key[..end],
                None => {
                    return self
                        .origins
                        .0
                        .get("")
                        .map_or(FileLocation { file: "".into(), line: 0 }, |(_, place)| place.clone());
                }
            }
        }
    }

    fn finish(
        mut self,
        mut file: RawFile,
        membership: Option<&MembershipLayer>,
        cli: RawLayer,
    ) -> Result<Config, ConfigProblems> {
        let role = match membership {
            Some(membership) => {
                self.merge_membership(&mut file, membership);
                MembershipMode::Certified
            }
            None if file.is_static => {
                self.problems.append(&mut file.required);
                MembershipMode::Static
            }
            None => MembershipMode::Standby,
        };
        let RawFile {
            node,
            overlay,
            plumbing,
            members,
            peers,
            policy,
            limits,
            paths,
            log,
            relay,
            metrics,
            dns,
            services,
            ..
        } = file;
        let members = members.into_iter().map(|raw| self.member(raw)).collect::<Vec<_>>();
        let peers = peers.into_iter().map(|raw| self.peer(raw, OriginLayer::File)).collect::<Vec<_>>();
        if !self.problems.is_empty() {
            // Rejected values are now missing, so the cross checks would only report the same problems in other words.
            return Err(self.sorted());
        }
        if let Some(membership) = membership {
            for (layer, place) in self.origins.0.values_mut() {
                if *place.file == *membership.place {
                    *layer = OriginLayer::Membership;
                }
            }
        }
        let mut parts = ConfigParts {
            role,
            node,
            overlay,
            members: members.into_iter().flatten().collect(),
            certified: BTreeMap::new(),
            given: BTreeMap::new(),
            peers: peers.into_iter().flatten().collect(),
            policy,
        };
        self.merge(&mut parts, cli);
        self.cross_checks(&parts, &plumbing);
        for (key, what) in services::cross_check(&services, &parts.overlay.pool, &parts.node.prefixes) {
            self.problem(&key, what, "another value");
        }
        if !self.problems.is_empty() {
            return Err(self.sorted());
        }
        let ConfigParts { role, node, overlay, members, certified, given, peers, policy } = parts;
        Ok(Config {
            role,
            node,
            overlay,
            plumbing,
            members,
            certified,
            given,
            named: self.named,
            peers,
            policy: policy.into(),
            limits,
            paths,
            log,
            relay,
            metrics,
            dns,
            services,
            origins: self.origins,
        })
    }

    /// Fills in the keys that the file leaves unset from the membership, and rejects keys that both set.
    fn merge_membership(&mut self, file: &mut RawFile, membership: &MembershipLayer) {
        file.node.is_kubernetes_node = membership.is_kubernetes_node;
        let place = FileLocation { file: membership.place.as_str().into(), line: 0 };
        for key in ["node.name", "node.prefixes", "overlay.cluster", "overlay.pool"] {
            if let Some(written) = self.origins.place(key) {
                self.problems.push(ConfigProblem {
                    place: written.clone(),
                    key: key.to_owned(),
                    what: format!("set here and also by this host's membership of {}", membership.cluster),
                    expected: "one of the two; `overlayctl leave` ends the membership".to_owned(),
                    in_file: None,
                });
            }
        }
        // Unencrypted packets need a trusted underlay set for this particular host. The cluster's preference for a
        // plain encapsulation is not enough.
        let is_trusting =
            self.origins.place("overlay.trusted_underlay").is_some() || !membership.trusted_underlay.is_empty();
        // Returns whether the file leaves a key unset. If so, the membership becomes the origin of the key and its
        // elements.
        let mut claim = |key: &str, elements: usize| {
            let is_open = self.origins.place(key).is_none();
            if is_open {
                self.origins.insert_written(key, place.clone(), vec![place.clone(); elements]);
            }
            is_open
        };
        if claim("node.name", 0) {
            file.node.name.clone_from(&membership.name);
        }
        if claim("node.prefixes", membership.prefixes.len()) {
            file.node.prefixes.clone_from(&membership.prefixes);
        }
        if claim("overlay.cluster", 0) {
            file.overlay.cluster.clone_from(&membership.cluster);
        }
        if claim("overlay.pool", membership.pool.len()) {
            file.overlay.pool.clone_from(&membership.pool);
        }
        if let Some(requested) = membership.encapsulation
            && (requested.is_encrypted() || is_trusting)
            && claim("overlay.encapsulation", 0)
        {
            file.overlay.encapsulation = requested;
        }
        let trusted = &membership.trusted_underlay;
        if !trusted.is_empty() && claim("overlay.trusted_underlay", trusted.len()) {
            file.overlay.trusted_underlay.clone_from(trusted);
        }
        if let Some(port) = membership.listen_port
            && claim("overlay.listen_port", 0)
        {
            file.overlay.listen_port = port;
        }
        if let Some(default) = membership.policy
            && claim("policy.default", 0)
        {
            file.policy.default = default;
        }
    }

    /// Whether a value was set by the file or the command line rather than by the membership.
    fn is_written(&self, key: &str) -> bool {
        self.origins.0.get(key).is_some_and(|(layer, _)| *layer != OriginLayer::Membership)
    }

    fn sorted(mut self) -> ConfigProblems {
        self.problems.sort();
        self.problems.dedup();
        ConfigProblems(self.problems)
    }

    /// Checks one member; `None` when a problem that makes it unusable was reported while reading.
    fn member(&mut self, raw: RawMember) -> Option<MemberConfig> {
        let (name, identity) = (raw.name?, raw.identity?);
        let path = raw.path;
        self.origins.0.entry(path.clone()).or_insert((OriginLayer::File, raw.place));
        let member = MemberConfig {
            identity: self.optional(&format!("{path}.identity"), Some(identity))?,
            endpoint: self.endpoint(
                &format!("{path}.endpoint"),
                raw.endpoint,
                EndpointOwner::Member(name.value.0.clone()),
            ),
            allow: self.list(&format!("{path}.allow"), raw.allow, |grant| grant),
            encapsulation: self.optional(&format!("{path}.encapsulation"), raw.encapsulation),
            name: name.value.0,
        };
        Some(member)
    }

    /// Checks one foreign peer; `None` when a problem that makes it unusable was reported while reading.
    fn peer(&mut self, raw: RawPeer, layer: OriginLayer) -> Option<ForeignPeer> {
        let path = raw.path;
        let key = |name: &str| format!("{path}.{name}");
        let whose = EndpointOwner::Peer(raw.name.as_ref()?.value.0.clone());
        let from_path = self.origins.0.range(path.clone()..).map(|(key, _)| key);
        let before: Vec<String> = from_path.take_while(|key| key.starts_with(&path)).cloned().collect();
        self.origins.0.entry(path.clone()).or_insert((layer, raw.place));
        let kind = match raw.kind {
            RawPeerKind::Wireguard { public_key, endpoint, preshared_key_file, persistent_keepalive } => {
                ForeignKind::Wireguard {
                    public_key: self.optional(&key("public_key"), public_key)?,
                    endpoint: self.endpoint(&key("endpoint"), endpoint, whose),
                    preshared_key_file: self.optional(&key("preshared_key_file"), preshared_key_file),
                    persistent_keepalive: self
                        .optional(&key("persistent_keepalive"), persistent_keepalive)
                        .filter(|seconds| *seconds > 0),
                }
            }
            RawPeerKind::Gre { endpoint, key: gre_key, checksum, sequence } => ForeignKind::Gre {
                endpoint: self.optional(&key("endpoint"), endpoint)?.0,
                key: self.optional(&key("gre_key"), gre_key),
                checksum: self.optional(&key("gre_checksum"), checksum).unwrap_or(false),
                sequence: self.optional(&key("gre_sequence"), sequence).unwrap_or(false),
            },
            RawPeerKind::Ipip { endpoint } => {
                ForeignKind::Ipip { endpoint: self.optional(&key("endpoint"), endpoint)?.0 }
            }
        };
        let allowed_ips = self.list(&key("allowed_ips"), raw.allowed_ips, |prefix| prefix.0);
        if layer == OriginLayer::Cli {
            for (key, origin) in self.origins.0.range_mut(path.clone()..).take_while(|(key, _)| key.starts_with(&path))
            {
                if before.binary_search(key).is_err() {
                    origin.0 = OriginLayer::Cli;
                }
            }
        }
        Some(ForeignPeer { name: raw.name?.value.0, allowed_ips, kind })
    }

    /// Merges the CLI layer over the file. A value set in both is rejected, and both places are reported.
    fn merge(&mut self, parts: &mut ConfigParts, cli: RawLayer) {
        for prefix in cli.announce.map(|list| list.value).unwrap_or_default() {
            let (value, place) = (prefix.value.0, prefix.place);
            if let Some(index) = parts.node.announce.iter().position(|have| *have == value) {
                self.conflict(
                    place,
                    "node.announce",
                    &format!("node.announce[{index}]"),
                    &format!("overlayctl route rm {}", ShellWord(&value)),
                );
                continue;
            }
            let key = format!("node.announce[{}]", parts.node.announce.len());
            self.origins.0.insert(key, (OriginLayer::Cli, place.clone()));
            self.origins.0.insert("node.announce".to_owned(), (OriginLayer::Cli, place));
            parts.node.announce.push(value);
        }
        if let Some(encapsulation) = cli.encapsulation {
            let undo = "overlayctl peer set --default encapsulation=config";
            self.set("overlay.encapsulation", encapsulation, &mut parts.overlay.encapsulation, undo);
        }
        if let Some(place) = cli.policy.place {
            // A file that only spells out the defaults does not count as setting a policy.
            let default = parts.policy.default != PolicySet::defaults().default && self.is_written("policy.default");
            let written = [("policy.default", default), ("policy.rules", !parts.policy.rules.is_empty())];
            if let Some((key, _)) = written.into_iter().find(|(_, opinion)| *opinion) {
                self.conflict(place, "policy", key, "overlayctl policy apply --local --reset");
            } else {
                if let Some(default) = cli.policy.default {
                    self.origins.0.insert("policy.default".to_owned(), (OriginLayer::Cli, default.place));
                    parts.policy.default = default.value;
                }
                if let Some(rules) = cli.policy.rules {
                    self.origins.0.insert("policy.rules".to_owned(), (OriginLayer::Cli, rules.place));
                    parts.policy.rules = rules.value.into_iter().map(|rule| rule.value).collect();
                }
            }
        }
        for set in cli.sets {
            let Some(name) = set.name else { continue };
            if let Some(endpoint) = set.endpoint {
                self.set_member_endpoint(parts, &name.value.0, endpoint);
            }
            let Some(encapsulation) = set.encapsulation else { continue };
            let undo = format!("overlayctl peer set {} encapsulation=config", ShellWord(&name.value.0));
            let key = format!("member[{}].encapsulation", name.value.0);
            match parts.members.iter_mut().find(|member| member.name == name.value.0) {
                // Members come and go independently of this file, and an entry for a departed one is harmless.
                None => {
                    self.origins.0.insert(key, (OriginLayer::Cli, encapsulation.place));
                    parts.certified.insert(name.value.0, encapsulation.value);
                }
                Some(member) => {
                    let mut value = member.encapsulation.unwrap_or(encapsulation.value);
                    self.set(&key, encapsulation, &mut value, &undo);
                    member.encapsulation = Some(value);
                }
            }
        }
        let mut names: BTreeSet<String> = parts.peers.iter().map(|peer| peer.name.clone()).collect();
        for raw in cli.peers {
            if let Some(name) = raw.name.as_ref().and_then(|name| names.get(&name.value.0)) {
                let (path, undo) = (raw.path.clone(), format!("overlayctl peer rm {}", ShellWord(&name)));
                self.conflict(raw.place, &path, &path, &undo);
                continue;
            }
            let peer = self.peer(raw, OriginLayer::Cli);
            names.extend(peer.as_ref().map(|peer| peer.name.clone()));
            parts.peers.extend(peer);
        }
    }

    /// Applies a member's endpoint from the command line.
    fn set_member_endpoint(&mut self, parts: &mut ConfigParts, name: &str, endpoint: Located<ConfiguredEndpoint>) {
        let key = format!("member[{name}].endpoint");
        let Some(member) = parts.members.iter_mut().find(|member| member.name == name) else {
            self.origins.0.insert(key, (OriginLayer::Cli, endpoint.place));
            parts.given.insert(name.to_owned(), endpoint.value);
            return;
        };
        if self.is_written(&key) {
            self.conflict(
                endpoint.place,
                &key,
                &key,
                &format!("overlayctl peer set {} endpoint=config", ShellWord(&name)),
            );
            return;
        }
        let place = endpoint.place.clone();
        member.endpoint = self.endpoint(&key, Some(endpoint), EndpointOwner::Member(name.to_owned()));
        self.origins.0.insert(key, (OriginLayer::Cli, place));
    }

    fn set<T>(&mut self, key: &str, new: Located<T>, value: &mut T, undo: &str) {
        if self.is_written(key) {
            self.conflict(new.place, key, key, undo);
        } else {
            self.origins.0.insert(key.to_owned(), (OriginLayer::Cli, new.place));
            *value = new.value;
        }
    }

    fn conflict(&mut self, cli: FileLocation, key: &str, file_key: &str, undo: &str) {
        let file = self.place(file_key);
        self.problems.push(ConfigProblem {
            place: cli,
            key: key.to_owned(),
            what: format!("set here by the command line and also at {file}"),
            expected: format!("one of the two; `{undo}` drops the change made by the command line"),
            in_file: Some(file),
        });
    }
}

/// The input of the layer merge and the cross checks.
struct ConfigParts {
    role: MembershipMode,
    node: NodeConfig,
    overlay: OverlayConfig,
    members: Vec<MemberConfig>,
    certified: BTreeMap<String, Encapsulation>,
    given: BTreeMap<String, ConfiguredEndpoint>,
    peers: Vec<ForeignPeer>,
    policy: PolicySet,
}

/// A key path as shown: without the index of a list element.
fn shown(key: &str) -> String {
    match key.rfind('[') {
        Some(start) if key.ends_with(']') && key[start + 1..key.len() - 1].bytes().all(|b| b.is_ascii_digit()) => {
            key[..start].to_owned()
        }
        _ => key.to_owned(),
    }
}
