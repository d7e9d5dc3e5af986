//! The problems of services that follow from the configuration and the catalogue.

use overlay_config::ServicesConfig;
use overlay_control::api::Problem;
use overlay_control::{ProblemCode, first_names};
use overlay_dataplane::service::MAX_BACKENDS;
use overlay_routing::gossip::{DEFINING_RIGHT, ungranted_name};
use overlay_services::Catalogue;
use overlay_services::catalogue::CatalogueService;
use overlay_wire::service::{MAX_PORTS, ServiceDefinition};

use crate::kubernetes::KubernetesManager;
use crate::step_context::StepContext;

pub(super) fn find(context: &StepContext<'_>, kubernetes: &KubernetesManager, catalogue: &Catalogue) -> Vec<Problem> {
    let (config, granted) = (&context.host_info.config, context.gossip.service_patterns(context.gossip.host_id()));
    // An expired certificate and a revoked host are problems of their own.
    let has_right = context.gossip.certificate().is_none_or(|own| own.certificate.rights.contains(DEFINING_RIGHT));
    let mut found = refused(&config.services, catalogue, has_right, granted);
    found.extend(kubernetes.range_problems(config, catalogue));
    found.extend(too_large(catalogue).into_iter().chain(ports_left_out(catalogue)));
    found
}

/// Services and instances of the file that this host's certificate does not allow. A service that is active as the file has it is no
/// problem: a host that may define it says the same, as where all have one file.
fn refused(services: &ServicesConfig, catalogue: &Catalogue, has_right: bool, granted: Option<&str>) -> Vec<Problem> {
    let is_active = |name: &str, definition: &ServiceDefinition| {
        let known = catalogue.services.get(name).filter(|service| service.author.is_some());
        known.is_some_and(|known| known.definition == *definition)
    };
    let defined = services.definitions.iter().filter(|(name, said)| !has_right && !is_active(name, said));
    let defined: Vec<&str> = defined.map(|(name, _)| name.as_str()).collect();
    let instances = services.instances.iter().filter(|it| ungranted_name(granted, &it.service, &it.meta).is_some());
    let instances: Vec<&str> = instances.map(|instance| instance.id.as_str()).collect();
    let mut problems = Vec::new();
    if !defined.is_empty() {
        problems.push(Problem {
            code: ProblemCode::ServiceRefused.into(),
            what: format!("the file's definitions of these services are ignored: {}", defined.join(", ")),
            why: "this host's certificate does not give it permission to write for the whole cluster".to_owned(),
            next: "define them on a host with the `policy` permission (`overlayctl cert list` shows them), and take [service.NAME] \
                   out of the file here"
                .to_owned(),
        });
    }
    if !instances.is_empty() {
        problems.push(Problem {
            code: ProblemCode::InstanceRefused.into(),
            what: format!("these instances in the file are not advertised: {}", instances.join(", ")),
            why: format!("this host's certificate grants it only services like {}", granted.unwrap_or_default()),
            next: "run them on a host that may, or invite this one again with a different `services` label".to_owned(),
        });
    }
    problems
}

/// Services with more instances than the packet path balances.
fn too_large(catalogue: &Catalogue) -> Option<Problem> {
    let is_over = |service: &CatalogueService, ipv4| {
        service.members.iter().filter(|it| it.instance.address.is_ipv4() == ipv4).nth(MAX_BACKENDS).is_some()
    };
    let large =
        catalogue.services.values().filter(|it| !it.vips.is_empty() && (is_over(it, true) || is_over(it, false)));
    let names = first_names(large.map(|service| service.name.to_string()));
    (!names.is_empty()).then(|| Problem {
        code: ProblemCode::ServiceTooLarge.into(),
        what: format!("some instances of {names} get no connections"),
        why: format!("a virtual address leads to at most {MAX_BACKENDS} instances"),
        next: "split the service, or remove instances that have ended".to_owned(),
    })
}

/// Services without a definition whose instances have more ports than a service may.
fn ports_left_out(catalogue: &Catalogue) -> Option<Problem> {
    let lacking = catalogue.services.values().filter(|it| !it.vips.is_empty() && it.lacks_ports());
    let names = first_names(lacking.map(|service| service.name.to_string()));
    (!names.is_empty()).then(|| Problem {
        code: ProblemCode::PortsLeftOut.into(),
        what: format!("some ports of the instances of {names} are closed at the virtual address"),
        why: format!("a service that defines no ports takes the lowest {MAX_PORTS} of its instances"),
        next: "define one port for all instances with `overlayctl service set NAME -p PORT`".to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use overlay_services::catalogue::{HostPresence, HostPublication};
    use overlay_wire::gossip::HostZone;
    use overlay_wire::gossip::services::TimedDefinition;
    use overlay_wire::service::Registration;

    use super::*;

    #[test]
    fn service_of_the_file_that_does_not_count_is_a_problem() {
        let address = "10.42.1.7".parse().expect("an address");
        let services = ServicesConfig {
            definitions: BTreeMap::from([("web".to_owned(), ServiceDefinition::default())]),
            instances: vec![Registration { id: "db1".to_owned(), ..Registration::new("db", address, 5432) }],
            ..ServicesConfig::default()
        };
        let codes = |catalogue: &Catalogue, has_right: bool, granted: Option<&str>| {
            let problems = refused(&services, catalogue, has_right, granted);
            problems.into_iter().map(|problem| problem.code).collect::<Vec<_>>()
        };
        let nothing = Catalogue::default();
        assert_eq!(codes(&nothing, false, Some("web*")), ["SERVICE_REFUSED", "INSTANCE_REFUSED"]);
        assert!(codes(&nothing, true, None).is_empty());
        // A host that may define it says the same.
        let definition = Some(ServiceDefinition::default());
        let voice = HostPublication {
            name: "h1".into(),
            id: "1".into(),
            addresses: Vec::new(),
            presence: HostPresence::Here,
            place: HostZone::default(),
            instances: Vec::new(),
            definitions: BTreeMap::from([("web".to_owned(), TimedDefinition { at_ms: 1, definition })]),
        };
        assert!(codes(&Catalogue::new(&[voice], &[], &nothing), false, Some("db")).is_empty());
    }

    #[test]
    fn virtual_host_name_of_eureka_is_held_against_the_grant() {
        let instance = |field: &str| {
            let body = serde_json::json!({ "instance": { "instanceId": "a", "ipAddr": "10.42.1.7", "port": 80, field: "billing" } });
            let by = overlay_services::registrant::Registrant::Container([10, 42, 1, 7].into());
            overlay_services::eureka::registration("WEB", body.to_string().as_bytes(), by).expect("a registration")
        };
        for field in ["vipAddress", "secureVipAddress"] {
            let services = ServicesConfig { instances: vec![instance(field)], ..ServicesConfig::default() };
            let count = |granted| refused(&services, &Catalogue::default(), true, Some(granted)).len();
            assert_eq!([count("web*"), count("web,billing")], [1, 0], "{field}");
        }
    }
}
