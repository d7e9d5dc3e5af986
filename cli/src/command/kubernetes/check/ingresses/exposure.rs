//! Carries over the way in which clients reach an old controller, so that a private class stays private.
//!
//! The old controller keeps running during a move, so its addresses, ports and load balancer are never claimed.

use overlay_wire::Prefix;
use serde_json::{Value, json};

use super::controller::NginxController;
use super::counterpart::{CounterpartClass, IngressScope};
use super::patterns::NamePatterns;
use crate::command::kubernetes::check::api::{Ingress, NetworkPolicy, Service, ServicePort, has_all};
use crate::command::kubernetes::objects::{NAMESPACE, some_of};

/// Annotations and labels that tools keep for themselves.
const BOOKKEEPING: NamePatterns = NamePatterns(
    "app k8s-app name component chart release heritage app.kubernetes.io/* *helm.sh/* kubectl.kubernetes.io/* *argoproj.io/*
     *fluxcd.io/* *cattle.io/* *k14s.io/* addonmanager.* applyset.* prometheus.io/* */ip-allocated-from-pool *-status
     kube-vip.io/viphost *forwarding-rule* */firewall-rule* */backend-service */healthcheck */target-pool",
);
/// Annotations, in lower case, that name one address, DNS record or load balancer, or a port of the old pods.
const EXCLUSIVE: NamePatterns = NamePatterns(
    "external-dns.* *addresses *-address *loadbalancerips */ips *-ips */ipv4 */ipv6 *balancer-ipv4 *balancer-ipv6
     *private-ipv4 *reserved-ip* *eip-* *-ip-ids *pip-name* *pls-name *dns-label-name *balancer-name *balancer-id *elb.id
     */port-id */name *hostname */hwaddr */requestedip *allow-shared-ip *sharing-key *healthcheck-port *health-check-port",
);
/// The chart's default for `replicas`.
const DEFAULT_REPLICAS: u64 = 2;

pub(super) fn migrate(controller: &NginxController<'_>, services: &[Service], class: &mut CounterpartClass) {
    migrate_placement(controller, class);

    let mut own: Vec<_> = services.iter().filter(|service| leads_to(service, controller)).collect();
    own.sort_by_key(|service| {
        let is_published = controller.argument("publish-service") == Some(&service.full_name());
        (!is_exposed(service), !is_published)
    });
    if let Some((service, others)) = own.split_first() {
        migrate_service(service, class);
        check_ports(service, controller, class);
        for other in others.iter().filter(|other| is_exposed(other)) {
            let why =
                format!("a class has one Service, so the clients of {} need one that you make", other.full_name());
            class.add_difference(IngressScope::OtherTraffic, why);
        }
    }

    // A node port would be no substitute: it is open at every address, and passes by the firewall of a node.
    if check_host_ports(controller, class) && !own.iter().any(|service| is_exposed(service)) {
        class.values["service"] = json!({});
    }
}

/// Chooses the Service of a class whose old one is not known. It may be private, so only the user gives it an outside address.
pub(super) fn choose_service_type(installed_class: &Value, class: &mut CounterpartClass) {
    if class.values["service"]["type"].is_string() {
        return;
    }
    if installed_class["service"]["type"].is_string() {
        class.values["service"] = installed_class["service"].clone();
        return;
    }

    class.values["service"]["type"] = json!("ClusterIP");
    let why = "no Service was found that exposes the old controller, so the class is reachable only inside the cluster";
    class.advise(why, "set its service.type or hostPorts, and keep the address private if the old one is");
}

/// Gives a class node ports where it would get no load balancer. Those are open to everybody, so one with source ranges stays inside.
pub(super) fn avoid_balancer(class: &mut CounterpartClass) {
    let service = &mut class.values["service"];
    if service["type"] == "LoadBalancer" && service.get("loadBalancerClass").is_none() {
        let is_private = service.get("loadBalancerSourceRanges").is_some();
        *service = json!({ "type": if is_private { "ClusterIP" } else { "NodePort" } });
    }
}

/// Reads a range as Kubernetes and nginx do, which allow spaces around it and bits beyond its length.
pub(super) fn parse_range(range: &str) -> Option<Prefix> {
    let (address, length) = range.trim().split_once('/')?;
    Prefix::truncating(address.parse().ok()?, length.parse().ok()?).ok()
}

/// The only Service that has the address of some Ingresses.
pub(super) fn service_of<'a>(ingresses: &[&Ingress], services: &'a [Service]) -> Option<&'a Service> {
    let address = ingresses.iter().flat_map(|ingress| ingress.status.addresses()).next()?;
    let has_web_port = |service: &Service| service.spec.ports.iter().any(|port| matches!(port.port, 80 | 443));

    let mut found =
        services.iter().filter(|service| has_web_port(service) && outside_addresses(service).any(|own| own == address));
    found.next().filter(|_| found.next().is_none())
}

pub(super) fn migrate_service(service: &Service, class: &mut CounterpartClass) {
    let spec = &service.spec;
    let mut values = json!({ "type": spec.kind() });
    let carried =
        [("loadBalancerClass", &spec.load_balancer_class), ("externalTrafficPolicy", &spec.external_traffic_policy)];
    for (field, value) in carried {
        if value.is_some() && is_exposed(service) {
            values[field] = json!(value);
        }
    }

    let in_use = [
        ("loadBalancerIP", spec.load_balancer_ip.is_some()),
        ("externalIPs", !spec.external_ips.is_empty()),
        ("nodePorts", spec.kind() == "NodePort"),
    ];
    let mut taken: Vec<&str> = in_use.into_iter().filter(|(_, is_used)| *is_used).map(|(field, _)| field).collect();

    for (field, entries) in [("annotations", &service.metadata.annotations), ("labels", &service.metadata.labels)] {
        for (name, value) in entries {
            let lower_case = name.to_ascii_lowercase();
            if BOOKKEEPING.contains(&lower_case) {
                continue;
            }

            let has_address =
                outside_addresses(service).any(|address| value.split(',').any(|part| part.trim() == address));
            if has_address || EXCLUSIVE.contains(&lower_case) {
                taken.push(name);
            } else {
                values[field][name] = json!(value);
            }
        }
    }

    class.values["service"] = values;
    if spec.kind() == "LoadBalancer" {
        migrate_source_ranges(service, class);
    }
    if !taken.is_empty() {
        let why = format!(
            "these are left out, because the Service {} still uses them: {}",
            service.full_name(),
            taken.join(", ")
        );
        class.advise(
            why,
            "choose others; if the old address is private, see that the new one is before you move an Ingress",
        );
    }
}

/// Names the NetworkPolicies that admit the old controller's namespace or pods, and do not mention ours.
pub(super) fn check_policies(
    controller: &NginxController<'_>,
    policies: &[NetworkPolicy],
    class: &mut CounterpartClass,
) {
    let application = controller.pod().metadata.labels.get("app.kubernetes.io/name").map_or("", String::as_str);
    let admits_only_old = |policy: &&NetworkPolicy| {
        let rules = policy.spec.ingress.to_string();
        let mentions = |name: &str| !name.is_empty() && rules.contains(&format!("\"{name}\""));
        (mentions(controller.namespace()) || mentions(application)) && !mentions(NAMESPACE)
    };

    let names: Vec<_> = policies.iter().filter(admits_only_old).map(NetworkPolicy::full_name).collect();
    if !names.is_empty() {
        let why =
            format!("these NetworkPolicies name ingress-nginx, and may keep our proxies out: {}", some_of(&names));
        class.advise(why, "also admit the pods with app.kubernetes.io/name=overlay-proxy in overlay-system");
    }
}

fn outside_addresses(service: &Service) -> impl Iterator<Item = &str> {
    service.status.addresses().chain(service.spec.external_ips.iter().map(String::as_str))
}

fn migrate_source_ranges(service: &Service, class: &mut CounterpartClass) {
    let given = &service.spec.load_balancer_source_ranges;
    let mut ranges = Vec::new();
    for range in given {
        match parse_range(range) {
            Some(prefix) => ranges.push(prefix.to_string()),
            None => class.add_difference(
                IngressScope::All,
                format!("the source range {range:?} is not valid, so its clients are kept out"),
            ),
        }
    }

    if !ranges.is_empty() {
        class.values["service"]["loadBalancerSourceRanges"] = json!(ranges);
    } else if !given.is_empty() {
        // A balancer without ranges admits everybody.
        class.values["service"]["type"] = json!("ClusterIP");
    }
}

/// Returns whether a controller listens at ports of its nodes, and says what that means for the move.
fn check_host_ports(controller: &NginxController<'_>, class: &mut CounterpartClass) -> bool {
    let ports: Vec<_> = controller.container.ports.iter().filter(|port| port.host_port.is_some()).collect();
    if ports.is_empty() && !controller.pod().spec.host_network {
        return false;
    }

    let why = "ingress-nginx listens at ports of its nodes, which stay taken while it runs";
    class.advise(why, "test with `kubectl port-forward`, and set the class's hostPorts when you remove ingress-nginx");

    let mut bound = ports.iter().map(|port| port.host_ip.as_str());
    if let Some(address) = bound.find(|address| !["", "0.0.0.0", "::"].contains(address)) {
        let why = format!(
            "ingress-nginx listens only at the hostIP {address}, but hostPorts are open at every address of a node"
        );
        class.add_difference(IngressScope::All, why);
    }
    true
}

fn migrate_placement(controller: &NginxController<'_>, class: &mut CounterpartClass) {
    let pod = &controller.pod().spec;
    for (label, value) in pod.node_selector.iter().filter(|(label, _)| *label != "kubernetes.io/os") {
        class.values["nodeSelector"][label] = json!(value);
    }
    if !pod.tolerations.is_empty() {
        class.values["tolerations"] = json!(pod.tolerations);
    }
    if pod.affinity.node_affinity.is_some() {
        class.advise("the node affinity of ingress-nginx is not carried over", "set the class's nodeSelector");
    }

    if let Some(replicas) = controller.workload.spec.replicas.filter(|count| *count > DEFAULT_REPLICAS) {
        class.values["replicas"] = json!(replicas);
    }
}

fn is_exposed(service: &Service) -> bool {
    matches!(service.spec.kind(), "LoadBalancer" | "NodePort") || !service.spec.external_ips.is_empty()
}

/// Whether a Service brings requests to a controller, unlike those of its webhook and its metrics.
fn leads_to(service: &Service, controller: &NginxController<'_>) -> bool {
    let selector = &service.spec.selector;
    let selects = service.metadata.namespace == controller.namespace()
        && !selector.is_empty()
        && has_all(&controller.pod().metadata.labels, selector);

    controller.argument("publish-service") == Some(&service.full_name())
        || selects && service.spec.ports.iter().any(|port| listener(port, controller).is_some())
}

struct ControllerListener {
    scheme: &'static str,
    usual_port: u16,
}

/// The listener of nginx that a Service's port leads to.
fn listener(port: &ServicePort, controller: &NginxController<'_>) -> Option<ControllerListener> {
    let name = port.target_port.as_str();
    let number = match name {
        Some(name) => controller.container.ports.iter().find(|it| it.name == name).map(|it| it.container_port),
        None => port.target_port.as_u64().map_or(Some(port.port), |number| number.try_into().ok()),
    };

    let listeners = [
        ControllerListener { scheme: "http", usual_port: 80 },
        ControllerListener { scheme: "https", usual_port: 443 },
    ];
    listeners.into_iter().find(|ControllerListener { scheme, usual_port }| {
        let given = controller.argument(&format!("{scheme}-port")).and_then(|port| port.parse().ok());
        name == Some(scheme) || number == Some(given.unwrap_or(*usual_port))
    })
}

/// A balancer that ends TLS sends port 443 to the listener for plain HTTP, which our Service cannot do.
fn check_ports(service: &Service, controller: &NginxController<'_>, class: &mut CounterpartClass) {
    for port in &service.spec.ports {
        if let Some(ControllerListener { scheme, usual_port }) = listener(port, controller)
            && port.port != usual_port
        {
            let why = format!(
                "the Service {} takes {scheme} at port {}, and ours takes it only at {usual_port}",
                service.full_name(),
                port.port
            );
            class.add_difference(IngressScope::All, why);
        }
    }
}
