//! The host names to which definitions and rules give rights. A joiner does not get those by picking such a name.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use overlay_control::api::Problem;
use overlay_control::{ProblemCode, first_names};
use overlay_director::{ClusterView, privileged_hosts};

use overlay_definitions::stored::StoredText as _;
use overlay_wire::ShellWord;
use overlay_wire::edge::EdgeDefinition;

use crate::edge::EdgeState;
use crate::process::clock::unix_ms;
use crate::sites::SiteState;
use crate::state::cluster_policy::ClusterPolicyState;
use crate::state::definitions::DefinitionState;
use crate::state::settings::DaemonSettings;

#[derive(Debug)]
pub(crate) struct NamedHosts {
    pub(crate) definitions: Arc<DefinitionState>,
    pub(crate) edge: Arc<EdgeState>,
    pub(crate) policy_state: Arc<ClusterPolicyState>,
    pub(crate) settings: Arc<DaemonSettings>,
    pub(crate) sites: Arc<SiteState>,
}

impl NamedHosts {
    /// Each name, with the definitions that have it.
    pub(crate) fn all(&self) -> BTreeMap<String, BTreeSet<String>> {
        let mut named = self.sites.plan.load().named_hosts.clone();
        let mut insert = |host: &str, place: String| named.entry(host.to_owned()).or_default().insert(place);

        let store = self.definitions.current();
        for key in EdgeDefinition::KINDS.iter().flat_map(|kind| store.of_kind(*kind)).map(|entry| entry.key()) {
            let Some(definition) = EdgeDefinition::in_force(&store, key, unix_ms()) else { continue };
            for host in definition.hosts() {
                insert(host, format!("the {} address of {}", definition.purpose(), key.name));
            }
        }
        // This also has the rules from Kubernetes.
        for rule in &self.edge.report.load().egress {
            for host in &rule.exit.gateways {
                insert(host, format!("the egress address of {}", rule.name));
            }
        }
        for host in privileged_hosts(&self.policy_state.active(&self.settings)) {
            insert(host, "the policy".to_owned());
        }
        named
    }

    /// The members that lack rights which go by their name.
    pub(crate) fn problems(&self, view: &ClusterView) -> Vec<Problem> {
        if view.withheld.is_empty() {
            return Vec::new();
        }
        let lacking = self.all().into_iter().filter(|(name, _)| view.withheld.contains(name));
        let problem = |(name, places)| Problem {
            code: ProblemCode::NameNotGranted.into(),
            what: format!("{name} does not count as the host that is named in {}", first_names(places)),
            why: "it chose that name itself when it joined, and a name alone grants no permissions".to_owned(),
            next: format!(
                "if it is the machine that you mean, run `overlayctl node grant {}` on an issuer",
                ShellWord(&name)
            ),
        };
        lacking.map(problem).collect()
    }
}
