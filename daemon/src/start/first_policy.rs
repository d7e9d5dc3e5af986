//! The kernel's first policy after a start. It comes from saved state, because the plumbing starts before the director.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use overlay_config::Config;
use overlay_control::ApiError;
use overlay_dataplane::HostPolicy;
use overlay_director::rules::{LastRunContext, LastRunState, first_host_policy_in};
use overlay_director::{HostKind, PolicyState, host_addresses, with_initial_pod_policy};
use overlay_plumbing::lease::LeaseStore;
use overlay_plumbing::network_store::NetworkStore;
use overlay_routing::gossip::SERVICES_LABEL;
use overlay_services::Catalogue;
use overlay_wire::membership::Certificate;

use super::ProcessState;
use crate::discovery::services::ServiceRegistry;
use crate::health::events::EventLog;
use crate::kubernetes::KubernetesState;
use crate::process::errors::plumbing_error;
use crate::sites::SiteState;

pub(super) fn remembered_host_policy(
    process: &ProcessState,
    config: &Config,
    policy: &PolicyState,
    kubernetes: &KubernetesState,
    sites: &SiteState,
) -> Result<HostPolicy, ApiError> {
    let ledger = NetworkStore::open(&config.paths.state_dir).map_err(|error| plumbing_error(&error))?;
    let leases = LeaseStore::open(&config.paths.state_dir).map_err(|error| plumbing_error(&error))?;
    let mut labels = Arc::unwrap_or_clone(leases.labels());
    let own = process.store.saved_membership().and_then(|saved| saved.certificate()).map(|signed| signed.certificate);
    if let Some(own) = &own {
        labels
            .known
            .extend(host_addresses(&config.node.prefixes).into_iter().map(|it| (it, own.labels.clone().into())));
    }
    let ((services, served), kind) = (saved_services(process, config, own.as_ref()), HostKind::of(own.as_ref()));
    let remembered = LastRunState { networks: ledger.networks(), labels: labels.clone(), services, served, kind };
    let more = LastRunContext {
        containers: leases.containers(),
        proxies: Arc::clone(&sites.requirements.borrow()),
        withheld: own.filter(Certificate::is_name_withheld).map(|own| own.name),
    };
    let rules = first_host_policy_in(config, policy.rules.as_deref().unwrap_or(&config.policy), remembered, more);
    Ok(match kind {
        HostKind::Node => with_initial_pod_policy(rules, config, &labels, &kubernetes.policies.borrow()),
        HostKind::Plain => rules,
    })
}

/// The instances of the last run, and the ports at which programs of this host serve them: containers may be connected there.
fn saved_services(
    process: &ProcessState,
    config: &Config,
    own: Option<&Certificate>,
) -> (Catalogue, BTreeSet<SocketAddr>) {
    // The registry is opened again when its checks start, and any error is reported then.
    let Ok(registry) = ServiceRegistry::open(process.store.directory(), EventLog::default(), Instant::now()) else {
        return Default::default();
    };
    let (name, prefixes) = (&config.node.name, &config.node.prefixes);
    registry.update_host_addresses(&host_addresses(prefixes), prefixes);
    let granted = own.and_then(|own| own.labels.get(SERVICES_LABEL));
    let catalogue = registry.first_catalogue(name, granted.map(String::as_str));
    let served = registry.served(&catalogue, name);
    (catalogue, served)
}

#[cfg(test)]
mod tests {
    use overlay_director::rules::first_host_policy;
    use std::collections::BTreeMap;

    use overlay_plumbing::lease::OwnLabels;
    use overlay_wire::policy::FilterAction;

    use super::*;
    use crate::discovery::services::UnnamedChecks;

    #[test]
    fn first_table_opens_a_registered_port_unless_a_rule_may_keep_it_closed() {
        let mut config = Config::parse("", "empty").expect("an empty file is one of a host in standby");
        config.node.prefixes = vec!["10.42.1.0/24".parse().expect("a prefix")];
        let place = tempfile::tempdir().expect("a directory");
        let directory = Arc::new(crate::storage::StateDir::open(place.path()).expect("it is ours"));
        let registry = ServiceRegistry::open(&directory, Default::default(), Instant::now()).expect("it is empty");
        let nomad = overlay_wire::service::Registration::new("nomad", [10, 42, 1, 1].into(), 4646);
        registry.register_on_host(nomad, UnnamedChecks::Go).expect("a registration");
        for (policy, is_open) in [
            ("default members", true),
            ("allow tcp/4646 from role=admin to service:nomad", false),
            ("deny tcp/4646 from service:web to any", true),
        ] {
            let services = registry.first_catalogue("h1", None);
            let served = registry.served(&services, "h1");
            let own = LastRunState {
                networks: BTreeMap::new(),
                labels: OwnLabels::default(),
                services,
                served,
                kind: HostKind::Plain,
            };
            let table = first_host_policy(&config, &policy.parse().expect("a policy"), own);
            let rules = table.rules(overlay_dataplane::HostDirection::ToHost);
            assert_eq!(rules.iter().any(|rule| rule.action == FilterAction::Allow), is_open, "{policy}");
        }
    }
}
