//! Thousands of Services whose endpoints all answer, and the clients that call them.
//!
//! No machine runs fifty thousand pods for a test, so the endpoints are addresses of the lab's outside host. One server there
//! answers at all of them with the address that it was called at. That works without any pod network, too.

use anyhow::{Context as _, Result, anyhow, ensure};
use overlay_netns_harness::kubernetes::{Api, Kubernetes, OUTSIDE_HOST};
use overlay_netns_harness::{netns, run_in};
use serde_json::{Value, json};
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::time::Duration;

use crate::kubernetes::objects::{POD_PORT, SERVICE_PORT, SERVICES, SLICES};

/// The endpoints of each Service.
pub(super) const ENDPOINTS: u32 = 10;
/// Every tenth Service has a NodePort.
const NODE_PORT_STEP: u32 = 10;
const FIRST_NODE_PORT: u16 = 30_100;
const FIRST_CLUSTER_IP: Ipv4Addr = Ipv4Addr::new(10, 100, 0, 1);
/// The endpoints' addresses come from 100.64.0.0/14.
const ENDPOINT_RANGE: (Ipv4Addr, u8) = (Ipv4Addr::new(100, 64, 0, 0), 14);
/// How many objects are written at once.
const WRITERS: u32 = 4;

/// A Service, and the block of addresses that its endpoints have. At first that is the block with its own number.
#[derive(Debug, Clone, Copy)]
pub(super) struct Service {
    pub(super) number: u32,
    pub(super) block: u32,
}

impl Service {
    pub(super) fn first(number: u32) -> Service {
        Service { number, block: number }
    }

    pub(super) fn cluster_ip(self) -> SocketAddr {
        (Ipv4Addr::from_bits(FIRST_CLUSTER_IP.to_bits() + self.number), SERVICE_PORT).into()
    }

    pub(super) fn node_port(self) -> Option<u16> {
        self.number.is_multiple_of(NODE_PORT_STEP).then(|| FIRST_NODE_PORT + (self.number / NODE_PORT_STEP) as u16)
    }

    /// Calls it at an address from the namespace of this thread, and checks that one of its endpoints answers.
    pub(super) fn call(self, at: SocketAddr, timeout: Duration) -> Result<()> {
        let mut stream = TcpStream::connect_timeout(&at, timeout).with_context(|| format!("connecting to {at}"))?;
        stream.set_read_timeout(Some(timeout.max(Duration::from_secs(1))))?;
        let mut answer = [0; 4];
        stream.read_exact(&mut answer).with_context(|| format!("waiting for an answer from {at}"))?;
        let endpoint = Ipv4Addr::from(answer);
        ensure!(self.addresses().contains(&endpoint.to_bits()), "{at} leads to {endpoint}, which is not its endpoint");
        Ok(())
    }

    /// Replaces its endpoints with those of its block.
    pub(super) fn write_endpoints(self, api: &Api) -> Result<()> {
        api.patch(&format!("{SLICES}/{}", self.name()), &json!({ "endpoints": self.endpoints() })).map(drop)
    }

    fn name(self) -> String {
        format!("inventory-service-{:05}", self.number)
    }

    fn addresses(self) -> Range<u32> {
        let first = ENDPOINT_RANGE.0.to_bits() + 1 + self.block * ENDPOINTS;
        first..first + ENDPOINTS
    }

    /// The endpoints with all that Kubernetes' controller writes about a pod.
    fn endpoints(self) -> Value {
        let endpoint = |address: u32| {
            json!({
                "addresses": [Ipv4Addr::from_bits(address)],
                "conditions": { "ready": true, "serving": true, "terminating": false },
                "nodeName": format!("worker-{:04}", address % 1000),
                "zone": format!("zone-{}", address % 3),
                "targetRef": {
                    "kind": "Pod",
                    "namespace": "default",
                    "name": format!("{}-7c9d8f6b54-{:05x}", self.name(), address & 0xf_ffff),
                    "uid": format!("{address:08x}-0000-4000-8000-000000000000"),
                },
            })
        };
        self.addresses().map(endpoint).collect()
    }

    fn create(self, api: &Api) -> Result<()> {
        let name = self.name();
        let spec = json!({
            "type": if self.node_port().is_some() { "NodePort" } else { "ClusterIP" },
            "clusterIP": self.cluster_ip().ip(),
            "ports": [{ "name": "http", "port": SERVICE_PORT, "targetPort": POD_PORT, "nodePort": self.node_port() }],
        });
        api.create(SERVICES, &json!({ "metadata": { "name": name }, "spec": spec }))?;
        let slice = json!({
            "metadata": { "name": name, "labels": { "kubernetes.io/service-name": name } },
            "addressType": "IPv4",
            "ports": [{ "name": "http", "port": POD_PORT }],
            "endpoints": self.endpoints(),
        });
        api.create(SLICES, &slice).map(drop)
    }
}

/// Creates the Services with the numbers below `count`.
pub(super) fn create(api: &Api, count: u32) -> Result<()> {
    std::thread::scope(|scope| {
        let write = |first| (first..count).step_by(WRITERS as usize).try_for_each(|it| Service::first(it).create(api));
        let writers: Vec<_> = (0..WRITERS).map(|first| scope.spawn(move || write(first))).collect();
        writers.into_iter().try_for_each(|writer| writer.join().map_err(|_| anyhow!("a writer panicked"))?)
    })
}

/// The server behind all endpoints. It stops when it is dropped.
pub(super) struct Server {
    /// The listening socket, as the type that can shut it down.
    socket: TcpStream,
}

impl Server {
    pub(super) fn start(cluster: &Kubernetes) -> Result<Server> {
        let (host, range) = (cluster.lab().host(OUTSIDE_HOST)?, format!("{}/{}", ENDPOINT_RANGE.0, ENDPOINT_RANGE.1));
        run_in(host.view(), &["ip", "route", "add", "local", &range, "dev", "lo"])?;
        let via = host.underlay_v4().to_string();
        run_in(&cluster.lab().switch(), &["ip", "route", "add", &range, "via", &via, "dev", OUTSIDE_HOST, "onlink"])?;
        let listener =
            netns::within(host.view().namespace(), || Ok(TcpListener::bind((Ipv4Addr::UNSPECIFIED, POD_PORT))?))?;
        let socket = OwnedFd::from(listener.try_clone()?).into();
        std::thread::spawn(move || {
            while let Ok((mut stream, _)) = listener.accept() {
                if let Ok(IpAddr::V4(own)) = stream.local_addr().map(|own| own.ip()) {
                    // The client may have given up.
                    let _ = stream.write_all(&own.octets());
                }
            }
        });
        Ok(Server { socket })
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // This ends the wait in `accept`, and cannot fail on a socket that listens.
        let _ = self.socket.shutdown(Shutdown::Both);
    }
}
