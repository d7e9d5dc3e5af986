//! The network driver. It records networks and endpoints as dockerd reports them, and has the daemon create links at
//! Join.
//!
//! A container's address is alone on its link (/32, /128). A dedicated on-link route reaches the network's gateway, and
//! everything else goes through that gateway. Each Docker network has its own gateway address, so a container can be in
//! several. An internal network has a gateway too, and the host drops traffic that would leave the overlay.

use std::net::IpAddr;

use overlay_control::api::{EndpointLease, EndpointRequest, EngineNetwork, MAX_PUBLISHED_PORTS, OmittedPart};
use overlay_control::{Code, ControlError};
use overlay_wire::Prefix;
use overlay_wire::gossip::LabelSet;
use overlay_wire::gossip::identities::check_labels;
use overlay_wire::gossip::networks::DEFAULT_NETWORK;
use serde_json::{Map, Value, json};

use super::bridge_options::{self, BridgeOptions};
use super::cluster::{NETWORK_OPTION, checked};
use super::driver::{ADDRESS_SPACE, CallDeadline, DockerDriver, OWNER_PREFIX, endpoint_name};
use super::firewall;
use super::message::{
    DockerNetworkRequest, EndpointCall, InterfaceName, JoinResponse, PoolData, PortBinding, StaticRoute,
};
use super::naming::RuleLabels;
use super::refusal::CallRefusal;
use super::state::{ClusterMapping, EndpointRecord, NetworkRecord, PluginState, now_unix};
use super::store::is_id;
use crate::container_labels;
use crate::daemon::DaemonSession;

/// The daemon's name for the interface until dockerd numbers it.
const INTERFACE: &str = "eth";
/// The key that holds the driver's options (`-o`).
const GENERIC: &str = "com.docker.network.generic";
const INTERNAL: &str = "com.docker.network.internal";
const MTU: &str = "com.docker.network.driver.mtu";
const PORTS: &str = "com.docker.network.portmap";
const INTERFACE_NAME: &str = "com.docker.network.endpoint.ifname";

pub(super) fn check_ids(ids: &[&str]) -> Result<(), CallRefusal> {
    match ids.iter().find(|id| !is_id(id)) {
        None => Ok(()),
        Some(id) => {
            Err(CallRefusal::unreadable(format_args!("{:?} is not an id", id.chars().take(64).collect::<String>())))
        }
    }
}

/// Parses an address with an optional prefix length.
pub(super) fn parse_address(text: &str) -> Result<Option<IpAddr>, CallRefusal> {
    let alone = text.split('/').next().unwrap_or_default();
    if alone.is_empty() {
        return Ok(None);
    }
    alone.parse().map(Some).map_err(|_| CallRefusal::unreadable(format_args!("{alone:?} is not an address")))
}

/// Derives a unique, locally administered hardware address from the endpoint's id.
fn hardware_address(endpoint: &str) -> String {
    let mut hash = 0xcbf2_9ce4_8422_2325_u64;
    for byte in endpoint.bytes() {
        hash = (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    }
    let [a, b, c, d, e, ..] = hash.to_be_bytes();
    format!("02:{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}")
}

/// Parses the `-o` options and flags of `docker network create`.
pub(super) fn parse_options(all: &Map<String, Value>) -> Result<NetworkRecord, CallRefusal> {
    let internal = all.get(INTERNAL).and_then(Value::as_bool).unwrap_or(false);
    let mut network = NetworkRecord { internal, cluster: ClusterMapping::OfItsName, ..NetworkRecord::default() };
    let mut of_bridge = BridgeOptions::default();
    for (key, value) in all.get(GENERIC).and_then(Value::as_object).into_iter().flatten() {
        let text = value.as_str().unwrap_or_default();
        match key.as_str() {
            MTU => {
                let mtu = text.parse::<u16>().ok().filter(|mtu| *mtu >= 1280);
                let bad = || CallRefusal::new(format!("overlayd: MTU {text:?} is invalid; use 1280 to 65535"));
                network.mtu = Some(mtu.ok_or_else(bad)?);
            }
            NETWORK_OPTION if text == DEFAULT_NETWORK => network.cluster = ClusterMapping::Default,
            NETWORK_OPTION => network.cluster = ClusterMapping::Named(checked(text)?),
            _ if key.starts_with("com.docker.") => bridge_options::apply(&mut of_bridge, key, text)?,
            _ => {
                let shown: String = key.chars().take(64).collect();
                return Err(CallRefusal::new(format!(
                    "overlayd: option {shown:?} is unknown; there are `-o {MTU}=N` and `-o {NETWORK_OPTION}=NAME`"
                )));
            }
        }
    }
    Ok(NetworkRecord { host_binding: of_bridge.host_binding, interface_prefix: of_bridge.interface_prefix, ..network })
}

pub(super) fn parse_ports(options: &Map<String, Value>) -> Result<Option<Vec<PortBinding>>, CallRefusal> {
    let Some(value) = options.get(PORTS).filter(|value| !value.is_null()) else { return Ok(None) };
    let ports: Vec<PortBinding> = serde_json::from_value(value.clone()).map_err(CallRefusal::unreadable)?;
    if ports.len() > MAX_PUBLISHED_PORTS {
        return Err(CallRefusal::new(format!("overlayd: more than {MAX_PUBLISHED_PORTS} published ports")));
    }
    Ok(Some(ports))
}

/// The labels that an endpoint's options give it.
fn labels(options: &Map<String, Value>) -> Result<LabelSet, CallRefusal> {
    let given =
        options.iter().filter_map(|(key, value)| Some((key.strip_prefix(container_labels::OPTION_PREFIX)?, value)));
    let labels: LabelSet =
        given.map(|(key, value)| (key.to_owned(), value.as_str().unwrap_or_default().to_owned())).collect();
    check_labels(&labels).map_err(|why| CallRefusal::new(format!("overlayd: {why}")))?;
    Ok(labels)
}

impl DockerDriver {
    pub(super) fn create_network(
        &self,
        request: &DockerNetworkRequest,
        deadline: &CallDeadline,
    ) -> Result<Value, CallRefusal> {
        check_ids(&[&request.network])?;
        let mut network = parse_options(&request.options)?;
        self.dockerd.bridge_defaults()?.check(request.options.get(GENERIC).and_then(Value::as_object))?;
        let mut pools = Vec::new();
        {
            let state = self.state.lock();
            for data in request.v4.iter().chain(&request.v6) {
                let (pool, gateway) = pool_of(&state, data)?;
                let known = state.pools.get(&pool);
                if let Some(name) = known.and_then(|pool| pool.cluster.as_deref()) {
                    let named = ClusterMapping::of(Some(name));
                    if network.cluster != ClusterMapping::OfItsName && network.cluster != named {
                        return Err(CallRefusal::new(format!(
                            "overlayd: `--ipam-opt {NETWORK_OPTION}={name}` and `-o {NETWORK_OPTION}` name different \
                             networks; leave one of them out"
                        )));
                    }
                    network.cluster = named;
                }
                network.gateways.extend(known.map(|pool| (pool.prefix, gateway)));
                pools.push(pool);
            }
        }
        if pools.is_empty() {
            return Err(CallRefusal::new("overlayd: a network needs addresses; add --ipam-driver overlayd"));
        }
        network.joined = self.join_named(&network, deadline)?;
        network.created = Some(std::time::Instant::now());
        let mut state = self.state.lock();
        state.networks.put(&request.network, network)?;
        for pool in pools {
            // Addresses that dockerd has requested so far belong to the network: its gateways and auxiliary addresses.
            state.pools.change(&pool, |pool| {
                pool.network = Some(request.network.clone());
                pool.addresses.values_mut().for_each(|given| given.fixed = true);
            })?;
        }
        drop(state);
        self.request_name_lookup();
        Ok(json!({}))
    }

    pub(super) fn delete_network(&self, request: &DockerNetworkRequest) -> Result<Value, CallRefusal> {
        check_ids(&[&request.network])?;
        self.forget_network(&request.network);
        self.try_flush_pending();
        Ok(json!({}))
    }

    /// Forgets a network and everything that remains of it.
    pub(super) fn forget_network(&self, network: &str) {
        self.sandboxes.forget_blocks(network);
        let mut state = self.state.lock();
        let endpoints: Vec<String> =
            state.endpoints.iter().filter(|(_, one)| one.network == network).map(|(id, _)| id.clone()).collect();
        for id in endpoints {
            self.port_sockets.release(&id);
            state.endpoints.change_anyway(&id, |endpoint| endpoint.deleted = true);
        }
        let is_its = |owner: &Option<String>| owner.as_deref() == Some(network);
        let pools: Vec<String> =
            state.pools.iter().filter(|(_, pool)| is_its(&pool.network)).map(|(id, _)| id.clone()).collect();
        for id in pools {
            state.pools.change_anyway(&id, super::state::PoolRecord::release_all);
        }
        state.networks.change_anyway(network, |network| network.deleted = true);
    }

    pub(super) fn create_endpoint(&self, call: &EndpointCall) -> Result<Value, CallRefusal> {
        check_ids(&[&call.network, &call.endpoint])?;
        let given = [parse_address(&call.interface.address)?, parse_address(&call.interface.address_v6)?];
        let addresses: Vec<IpAddr> = given.into_iter().flatten().collect();
        let mut state = self.state.lock();
        if state.network(&call.network).is_none() {
            return Err(CallRefusal::new(
                "overlayd: this network is not known; remove the Docker network and create it again",
            ));
        }
        if addresses.is_empty() {
            return Err(CallRefusal::new("overlayd: the container has no address; add --ipam-driver overlayd"));
        }
        for one in &addresses {
            if state.pool_of(*one).is_none() {
                return Err(CallRefusal::new(format!("overlayd: {one} was not assigned by this plugin")));
            }
            if let Some(other) = state.endpoint_of(*one).filter(|other| **other != call.endpoint) {
                let short: String = other.chars().take(12).collect();
                return Err(CallRefusal::new(format!("overlayd: {one} is taken: endpoint {short} has it")));
            }
        }
        let requester = addresses.iter().find_map(|one| state.owner_of(*one)).map(|owner| owner.container.clone());
        let endpoint = EndpointRecord {
            network: call.network.clone(),
            requester: requester.clone(),
            addresses,
            sandbox: None,
            interface_name: call.options.get(INTERFACE_NAME).and_then(Value::as_str).map(str::to_owned),
            ports: parse_ports(&call.options)?.unwrap_or_default(),
            labels: labels(&call.options)?,
            container: None,
            services: Default::default(),
            stop_signal: None,
            unpublishing: false,
            since: now_unix(),
            leads: false,
            splits: 0,
            ranked: false,
            priority: 0,
            accompanied: false,
            serves: false,
            deleted: false,
            names: Vec::new(),
            named: false,
        };
        state.endpoints.put(&call.endpoint, endpoint)?;
        self.barrier.watch(state.containers_to_watch());
        if let Some(container) = &requester {
            self.barrier.note_served(container, &call.network);
        }
        // The answer must not repeat values that dockerd supplied.
        let answer = match call.interface.mac_address.as_str() {
            "" => json!({ "Interface": { "MacAddress": hardware_address(&call.endpoint) } }),
            _ => json!({ "Interface": {} }),
        };
        Ok(answer)
    }

    pub(super) fn join(&self, call: &EndpointCall, deadline: &CallDeadline) -> Result<Value, CallRefusal> {
        check_ids(&[&call.network, &call.endpoint])?;
        let (endpoint, network) = self.known(call)?;
        self.flush_pending_first(deadline);
        let cluster = self.bind(&call.network, deadline)?;
        // Set the labels before the first packet if dockerd answers. Otherwise they are unknown until they arrive.
        let reported = self.container_of(&call.network, &call.endpoint);
        if let (Some(container), Some(requester)) = (&reported, &endpoint.requester)
            && container.id != *requester
        {
            return Err(CallRefusal::new(
                "overlayd: this container was given the address of another one that was starting at the same time; try again",
            ));
        }
        let (splits, expects_more) = {
            let mut state = self.state.lock();
            if let Some(name) = &cluster {
                let siblings: Vec<&EndpointRecord> =
                    state.other_endpoints(&call.endpoint, &call.sandbox_key).map(|(_, one)| one).collect();
                refuse_twice(&state, &siblings, name)?;
            }
            let splits = state.splits_for(&call.endpoint, &call.sandbox_key, reported.as_ref());
            // Save this before creating anything, so that it can be found again.
            state.endpoints.change(&call.endpoint, |endpoint| {
                endpoint.sandbox = Some(call.sandbox_key.clone());
                endpoint.ranked = true;
                (endpoint.leads, endpoint.splits) = (splits.is_some(), splits.unwrap_or_default());
            })?;
            (splits, state.expects_more_links(call, reported.as_ref()))
        };
        let found = reported.as_ref().map(|container| RuleLabels::of(&endpoint, container));
        let labels = found.as_ref().map_or(endpoint.labels, |found| found.labels.clone());
        let gateways: Vec<IpAddr> = endpoint.addresses.iter().filter_map(|address| network.gateway(*address)).collect();
        let request = EndpointRequest {
            name: endpoint_name(&call.endpoint),
            interface: INTERFACE.to_owned(),
            netns: call.sandbox_key.clone(),
            addresses: endpoint.addresses,
            every_family: false,
            owner: Some(format!("{OWNER_PREFIX}{}", call.network)),
            network: cluster.clone(),
            labels,
            weak_labels: found.as_ref().and_then(|found| found.weak.clone()),
            labels_awaited: found.as_ref().is_none_or(|found| found.omission == OmittedPart::UnknownLabels),
            engine: Some(EngineNetwork { gateways: gateways.clone(), mtu: network.mtu, internal: network.internal }),
            ..EndpointRequest::default()
        };
        let mut daemon = self.daemon(deadline)?;
        let book = daemon.addresses()?;
        firewall::set_device(&book.interface);
        self.sandboxes.set_ranges(&book);
        let lease = prepare(&mut daemon, &request)?;
        let interface_name = InterfaceName {
            src_name: lease.peer_interface.clone(),
            dst_prefix: network.interface_prefix.unwrap_or_else(|| INTERFACE.to_owned()),
            dst_name: endpoint.interface_name,
        };
        let answer = self
            .routes_at_join(&mut daemon, call, &request, &book, splits, expects_more)
            .map(|overlay| join_answer(&lease, interface_name, &gateways, &overlay))
            .and_then(|answer| found.iter().try_for_each(|it| it.report(&mut daemon, &call.endpoint)).map(|()| answer))
            .and_then(|answer| daemon.commit(lease.lease).map(|()| answer));
        let answer = answer.inspect_err(|_| {
            // If the abort fails, the lease expires by itself.
            let _ = daemon.abort(lease.lease);
        })?;
        if let Some(container) = reported {
            self.adopt(&call.endpoint, container)?;
        }
        self.ensure_dns_server(&book);
        self.sandboxes.sync(&self.state);
        self.request_name_lookup();
        serde_json::to_value(answer).map_err(CallRefusal::unreadable)
    }

    pub(super) fn leave(&self, call: &EndpointCall) -> Result<Value, CallRefusal> {
        check_ids(&[&call.network, &call.endpoint])?;
        // dockerd takes the interface out of the container after this; the link goes with the endpoint.
        self.state.lock().endpoints.change_anyway(&call.endpoint, |endpoint| {
            endpoint.sandbox = None;
            (endpoint.leads, endpoint.serves) = (false, false);
        });
        self.sandboxes.sync(&self.state);
        // Another endpoint of the container may be primary now.
        self.request_name_lookup();
        Ok(json!({}))
    }

    pub(super) fn delete_endpoint(&self, call: &EndpointCall) -> Result<Value, CallRefusal> {
        check_ids(&[&call.network, &call.endpoint])?;
        self.forget_endpoint(&mut self.state.lock(), &call.endpoint);
        self.try_flush_pending();
        Ok(json!({}))
    }

    /// Marks an endpoint as deleted, and begins to wait for its container's return.
    pub(super) fn forget_endpoint(&self, state: &mut PluginState, id: &str) {
        self.port_sockets.release(id);
        state.note_owner(id);
        state.endpoints.change_anyway(id, |endpoint| endpoint.deleted = true);
        self.barrier.watch(state.containers_to_watch());
    }

    pub(super) fn known(&self, call: &EndpointCall) -> Result<(EndpointRecord, NetworkRecord), CallRefusal> {
        let state = self.state.lock();
        let endpoint = state.endpoints.get(&call.endpoint).filter(|endpoint| !endpoint.deleted);
        match (endpoint, state.network(&call.network)) {
            (Some(endpoint), Some(network)) => Ok((endpoint.clone(), network.clone())),
            _ => Err(CallRefusal::new("overlayd: this endpoint is not known; start the container again")),
        }
    }
}

/// Prepares an endpoint, replacing anything left by an earlier call for it.
fn prepare(daemon: &mut DaemonSession, request: &EndpointRequest) -> Result<EndpointLease, ControlError> {
    match daemon.prepare(request.clone(), None) {
        Err(ControlError::Api(conflict)) if conflict.code == Code::Conflict.name() => {
            let was_left_over = daemon.remove(&request.name)?;
            if !was_left_over {
                return Err(ControlError::Api(conflict));
            }
            daemon.prepare(request.clone(), None)
        }
        other => other,
    }
}

/// Refuses a second link into the same cluster network. It would need the same routes, which dockerd rejects with an
/// error of its own.
fn refuse_twice(state: &PluginState, siblings: &[&EndpointRecord], name: &str) -> Result<(), CallRefusal> {
    let is_same =
        |one: &&EndpointRecord| state.network(&one.network).is_some_and(|network| network.cluster.name() == Some(name));
    match siblings.iter().copied().find(|one| is_same(one)) {
        None => Ok(()),
        Some(one) => Err(CallRefusal::new(format!(
            "overlayd: the container is in network {name} of the cluster already, by Docker network {}",
            one.network.chars().take(12).collect::<String>()
        ))),
    }
}

fn join_answer(
    lease: &EndpointLease,
    interface_name: InterfaceName,
    gateways: &[IpAddr],
    overlay: &[Prefix],
) -> JoinResponse {
    let text = |v6: bool| {
        let gateway = gateways.iter().find(|gateway| gateway.is_ipv6() == v6);
        gateway.map(ToString::to_string).unwrap_or_default()
    };
    let on_link = gateways.iter().map(|gateway| StaticRoute {
        destination: Prefix::host(*gateway).to_string(),
        route_type: 1,
        next_hop: String::new(),
    });
    // Neighbours on a bridge need no gateway.
    let near = lease.on_link.iter().map(|prefix| StaticRoute {
        destination: prefix.to_string(),
        route_type: 1,
        next_hop: String::new(),
    });
    let by_gateway = overlay.iter().filter(|prefix| !lease.on_link.contains(prefix)).filter_map(|prefix| {
        let gateway = gateways.iter().find(|gateway| gateway.is_ipv4() == prefix.is_ipv4())?;
        Some(StaticRoute { destination: prefix.to_string(), route_type: 0, next_hop: gateway.to_string() })
    });
    JoinResponse {
        interface_name,
        gateway: text(false),
        gateway_v6: text(true),
        static_routes: on_link.chain(near).chain(by_gateway).collect(),
        disable_gateway_service: false,
    }
}

/// The pool of a network's data, and the gateway in it.
fn pool_of(state: &PluginState, data: &PoolData) -> Result<(String, IpAddr), CallRefusal> {
    if data.address_space != ADDRESS_SPACE {
        return Err(CallRefusal::new(format!(
            "overlayd: {} is not an address pool of the overlay; add --ipam-driver overlayd",
            data.pool.chars().take(64).collect::<String>()
        )));
    }
    let gateway = parse_address(&data.gateway)?;
    let known = gateway.and_then(|gateway| Some((state.pool_of(gateway)?.clone(), gateway)));
    known.ok_or_else(|| {
        CallRefusal::new("overlayd: the gateway was not assigned by this plugin; create the network again")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lease() -> EndpointLease {
        EndpointLease {
            lease: 1,
            name: "docker-1".into(),
            host_interface: "ov1".into(),
            peer_interface: "op1".into(),
            interface: "eth".into(),
            addresses: vec![],
            gateways: vec![],
            network: None,
            on_link: vec![],
            mtu: 1420,
            reserved_port: None,
            expires_ms: 1,
        }
    }

    #[test]
    fn join_leads_over_the_gateway_and_to_other_hosts_whatever_the_default_route() {
        let gateways: Vec<IpAddr> = vec!["10.42.1.4".parse().unwrap(), "fd42::4".parse().unwrap()];
        let overlay: Vec<Prefix> = vec!["10.42.0.0/16".parse().unwrap(), "fd42::/48".parse().unwrap()];
        let name = InterfaceName { src_name: "op1".into(), dst_prefix: "eth".into(), dst_name: Some("wan".into()) };
        let answer = serde_json::to_value(join_answer(&lease(), name.clone(), &gateways, &overlay)).unwrap();
        assert_eq!(
            answer,
            json!({
                "InterfaceName": { "SrcName": "op1", "DstPrefix": "eth", "DstName": "wan" },
                "Gateway": "10.42.1.4", "GatewayIPv6": "fd42::4", "DisableGatewayService": false,
                "StaticRoutes": [
                    { "Destination": "10.42.1.4/32", "RouteType": 1, "NextHop": "" },
                    { "Destination": "fd42::4/128", "RouteType": 1, "NextHop": "" },
                    { "Destination": "10.42.0.0/16", "RouteType": 0, "NextHop": "10.42.1.4" },
                    { "Destination": "fd42::/48", "RouteType": 0, "NextHop": "fd42::4" },
                ],
            })
        );
        let one_family = join_answer(&lease(), name, &gateways[..1], &overlay);
        assert_eq!((one_family.gateway_v6.as_str(), one_family.static_routes.len()), ("", 2));
    }

    #[test]
    fn options_are_read_or_refused_by_name() {
        let read = |value: Value| parse_options(value.as_object().unwrap());
        let network =
            read(json!({ INTERNAL: true, GENERIC: { MTU: "1300", "com.docker.network.enable_ipv6": "false" } }))
                .unwrap();
        assert_eq!((network.internal, network.mtu), (true, Some(1300)));
        assert!(read(json!({ GENERIC: null })).is_ok());
        assert_eq!(network.cluster, ClusterMapping::OfItsName);
        assert_eq!(read(json!({ GENERIC: { "network": "web" } })).unwrap().cluster.name(), Some("web"));
        assert_eq!(read(json!({ GENERIC: { "network": "default" } })).unwrap().cluster, ClusterMapping::Default);
        for bad in
            [json!({ "colour": "red" }), json!({ "network": "a/b" }), json!({ MTU: "12" }), json!({ MTU: "many" })]
        {
            assert!(read(json!({ GENERIC: bad })).is_err(), "{bad}");
        }
        assert_eq!(parse_ports(json!({ PORTS: null }).as_object().unwrap()).unwrap(), None);
        assert!(parse_ports(json!({ PORTS: [{ "Proto": "tcp" }] }).as_object().unwrap()).is_err());
    }

    #[test]
    fn options_of_an_endpoint_give_it_labels() {
        let read = |value: Value| labels(value.as_object().unwrap());
        let given = json!({ "overlay.label.role": "web", "overlay.label.a/b": "1", "com.docker.x": {}, "role": "no" });
        let expected = LabelSet::from([("a/b".into(), "1".into()), ("role".into(), "web".into())]);
        assert_eq!(read(given).unwrap(), expected);
        for bad in
            [json!({ "overlay.label.role": "we b" }), json!({ "overlay.label.": "x" }), json!({ "overlay.label.r": 7 })]
        {
            assert!(read(bad.clone()).is_err(), "{bad}");
        }
    }

    #[test]
    fn hardware_addresses_are_local_unicast_and_differ() {
        assert_ne!(hardware_address("a"), hardware_address("b"));
        assert!(hardware_address("a").starts_with("02:") && hardware_address("a").len() == 17);
    }
}
