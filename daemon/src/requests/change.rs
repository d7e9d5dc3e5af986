//! Changes made by the command line. The CLI layer is saved first and then applied as a whole; if that is refused, it
//! is rolled back.

use std::sync::Arc;
use std::time::Duration;

use overlay_config::{Config, ConfigProblems, ConfiguredEndpoint, ForeignPeer, OriginLayer};
use overlay_control::ProblemCode;
use overlay_control::api::{ConfigText, EncapsulationSetting, Response};
use overlay_control::{ApiError, Code};
use overlay_plumbing::PlumbingHandle;
use overlay_wire::ShellWord;
use overlay_wire::policy::PolicySet;

use crate::changes::director_handle::{DirectorHandle, DirectorRequest};
use crate::changes::layer_editor::{LayerEditor, config_error};
use crate::requests::policy::policy_notes::{lost_protection, with_faults};
use crate::requests::traffic::assessment::assess_own_policy;
use crate::requests::{done, not_found};
use crate::state::cluster_policy::ClusterPolicyState;
use crate::state::gossip_view::GossipView;
use crate::state::host_info::StaticHostInfo;
use crate::state::packet_path::PacketPath;
use crate::state::settings::{DaemonSettings, check_changed_policy, check_own_policy};

/// How long a change waits for the kernel's rules; less than a request may take.
const PLUMBING_WAIT: Duration = Duration::from_secs(3);

/// Answers requests about the configuration and peers.
#[derive(Debug)]
pub(crate) struct ConfigRequests {
    pub(super) director: Arc<DirectorHandle>,
    pub(super) gossip_view: Arc<GossipView>,
    pub(super) host_info: Arc<StaticHostInfo>,
    pub(super) packet_path: Arc<PacketPath>,
    pub(super) plumbing: PlumbingHandle,
    pub(super) policy_state: Arc<ClusterPolicyState>,
    pub(super) settings: Arc<DaemonSettings>,
    pub(super) layer_editor: Arc<LayerEditor>,
}

impl ConfigRequests {
    pub(super) async fn peer_add(&self, peer: ForeignPeer) -> Result<Response, ApiError> {
        let name = peer.name.clone();
        let changed = self
            .layer_editor
            .change_layer(|layer, config| {
                if layer.peers.contains(&peer) {
                    return Ok(false);
                }
                if layer.peers.iter().chain(&config.peers).any(|other| other.name == peer.name) {
                    return Err(ApiError::new(
                        Code::Conflict,
                        format!("there is a peer `{}` already", peer.name),
                        "names are unique",
                        "remove the other first, or choose another name",
                    ));
                }
                layer.peers.push(peer);
                Ok(true)
            })
            .await?;
        Ok(done(changed, vec![format!("peer {name} is added")]))
    }

    pub(super) async fn peer_remove(&self, name: &str) -> Result<Response, ApiError> {
        let mut notes = vec![format!("peer {name} is removed")];
        let changed = self
            .layer_editor
            .change_layer(|layer, config| {
                if let Some(place) = layer.peers.iter().position(|peer| peer.name == name) {
                    let removed = layer.peers.remove(place);
                    for prefix in removed.allowed_ips.iter().filter(|prefix| config.node.announce.contains(prefix)) {
                        notes.push(format!(
                            "this host still announces {prefix}, and now sends its traffic by its own routes; to end that: overlayctl route rm {prefix}"
                        ));
                    }
                    return Ok(true);
                }
                let in_file = config.peers.iter().any(|peer| peer.name == name)
                    || config.members.iter().any(|member| member.name == name);
                if in_file {
                    return Err(ApiError::new(
                        Code::ReadOnly,
                        format!("peer `{name}` is set by the file"),
                        "the command line changes only what it set",
                        "remove it from the file and run `overlayctl config reload`",
                    ));
                }
                Err(not_found("peer", name, "overlayctl peer list"))
            })
            .await?;
        notes.extend(self.layer_editor.unsaved_note());
        Ok(done(changed, notes))
    }

    pub(super) async fn peer_set(
        &self,
        name: Option<String>,
        encapsulation: EncapsulationSetting,
    ) -> Result<Response, ApiError> {
        let requested = match encapsulation {
            EncapsulationSetting::Config => None,
            EncapsulationSetting::Use(kind) => Some(kind),
        };
        if let (Some(kind), Some(tunnel)) =
            (requested.filter(|kind| !kind.is_encrypted()), self.host_info.kernel_tunnels.keys().next())
        {
            return Err(ApiError::new(
                Code::KernelTunnel,
                format!("{kind} is refused while the kernel tunnel {tunnel} is up"),
                "it would receive such packets beside overlayd and let them past the filter",
                format!("ip link set {} down, restart overlayd, and set it again", ShellWord(&tunnel)),
            ));
        }
        let subject = name.clone().unwrap_or_else(|| "the default".to_owned());
        let changed = self
            .layer_editor
            .change_layer(|layer, config| {
                let old = match &name {
                    Some(name) => {
                        let is_member = config.members.iter().any(|member| &member.name == name)
                            || self.gossip_view.view.load().members.iter().any(|member| &member.name == name);
                        // The settings of a member that has left can still be removed.
                        if !is_member && (requested.is_some() || !config.certified.contains_key(name)) {
                            return Err(not_found("member", name, "overlayctl peer list"));
                        }
                        match requested {
                            Some(kind) => layer.member_encapsulation.insert(name.clone(), kind),
                            None => layer.member_encapsulation.remove(name),
                        }
                    }
                    None => std::mem::replace(&mut layer.encapsulation, requested),
                };
                Ok(old != requested)
            })
            .await?;
        let what = requested.map_or("as the file says".to_owned(), |kind| kind.to_string());
        Ok(done(changed, vec![format!("encapsulation of {subject}: {what}; the stronger of both ends is used")]))
    }

    pub(super) async fn peer_endpoint(&self, name: &str, endpoint: Option<&str>) -> Result<Response, ApiError> {
        let port = self.settings.config.load().overlay.listen_port;
        let requested = endpoint.map(|text| ConfiguredEndpoint::parse(text, port)).transpose().map_err(|why| {
            let next = format!("write endpoint=192.0.2.9, endpoint=192.0.2.9:{port} or endpoint=h2.example.org:{port}");
            ApiError::new(Code::Invalid, "this is not an endpoint", why, next)
        })?;
        let changed = self
            .layer_editor
            .change_layer(|layer, config| {
                let is_member = config.members.iter().any(|member| member.name == name)
                    || self.gossip_view.view.load().members.iter().any(|member| member.name == name);
                // The settings of a member that has left can still be removed.
                if !is_member && (requested.is_some() || !layer.member_endpoint.contains_key(name)) {
                    return Err(not_found("member", name, "overlayctl peer list"));
                }
                let written = config.origins.of(&format!("member[{name}].endpoint"));
                if requested.is_some() && written.layer == OriginLayer::File {
                    return Err(ApiError::new(
                        Code::ReadOnly,
                        format!("the endpoint of {name} is set by the file, at {written}"),
                        "the command line changes only what it set",
                        "change it there and run `overlayctl config reload`",
                    ));
                }
                let old = match &requested {
                    Some(endpoint) => layer.member_endpoint.insert(name.to_owned(), endpoint.clone()),
                    None => layer.member_endpoint.remove(name),
                };
                Ok(old != requested)
            })
            .await?;
        let notes = requested.map(|endpoint| {
            format!(
                "{name} is tried at {endpoint}; `overlayctl peer show {}` shows whether it answers",
                ShellWord(&name)
            )
        });
        Ok(done(changed, notes.into_iter().collect()))
    }

    pub(super) async fn policy_apply(&self, policy: Option<PolicySet>) -> Result<Response, ApiError> {
        if let Some(policy) = &policy {
            check_own_policy(&policy.rules, &self.settings.config.load())?;
        }

        let before = self.policy_state.active(&self.settings);
        if self.policy_state.state.load().rules.is_none() {
            let own = policy.clone().map_or_else(|| self.layer_editor.policy_of_file(), |it| Ok(Arc::new(it)))?;
            assess_own_policy(own).await?;
        }

        let changed = self
            .layer_editor
            .change_layer(|layer, _| {
                let changed = layer.policy != policy;
                layer.policy = policy;
                Ok(changed)
            })
            .await?;
        let snapshot = self.packet_path.shared.snapshot.load_full();
        let mut notes =
            with_faults(snapshot.tables.policy.rules(), overlay_director::policy_warnings(&snapshot.tables.policy));
        notes.extend(lost_protection(&before, &self.policy_state.active(&self.settings)));
        if let Some(cluster) =
            self.policy_state.state.load().tracker.active_rules().filter(|rules| rules.text.is_some())
        {
            let note =
                format!("it is saved but not active: revision {} of the cluster's policy applies", cluster.revision);
            notes = vec![note];
        }
        notes.extend(self.await_plumbing().await);
        notes.extend(self.layer_editor.unsaved_note());
        Ok(done(changed, notes))
    }

    /// Waits until the kernel has the policy between containers and this host too. Returns the obstacle, if any.
    async fn await_plumbing(&self) -> Option<String> {
        match tokio::time::timeout(PLUMBING_WAIT, self.plumbing.flush()).await {
            Ok(Ok(())) => {
                let problems = self.plumbing.problems();
                problems
                    .into_iter()
                    .find(|problem| problem.code == ProblemCode::Plumbing.name())
                    .map(|problem| problem.what)
            }
            Ok(Err(error)) => Some(error.to_string()),
            Err(_) => Some("the kernel is still loading the rules between containers and this host".to_owned()),
        }
    }

    /// Loads the current configuration from the file, the membership and the CLI layer.
    fn load(&self) -> Result<Config, ConfigProblems> {
        let (path, layer) = (&self.settings.path, self.settings.layer.as_ref());
        let text = if layer.is_some() { Config::text_or_empty(path) } else { Config::text(path) };
        Config::load_text(&text?, path, layer)
    }

    pub(super) fn config_check(&self, text: Option<ConfigText>) -> Result<Response, ApiError> {
        let outcome = match text {
            Some(text) => Config::parse(&text.text, &text.name),
            None => self.load(),
        };
        let next = outcome.map_err(|problems| config_error(&problems))?;
        check_changed_policy(&self.settings.config.load(), &next)?;
        Ok(done(false, Vec::new()))
    }

    pub(super) fn config_diff(&self) -> Result<Response, ApiError> {
        let next = self.load().map_err(|problems| config_error(&problems))?;
        Ok(Response::Changes(overlay_config::diff(&self.settings.config.load(), &next)))
    }

    pub(super) async fn config_reload(&self) -> Result<Response, ApiError> {
        let changes = self.director.call(DirectorRequest::Reload).await??;
        self.director.underlay_changed.notify_one();
        self.await_plumbing().await;
        Ok(Response::Changes(changes))
    }
}
