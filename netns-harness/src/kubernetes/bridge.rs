//! The reference plugin `bridge` as the network of a cluster. The underlay routes each node's pod range, as a cloud's network does.

use anyhow::Result;
use serde_json::json;
use std::fs;
use std::path::Path;

use super::Kubernetes;
use super::programs::REFERENCE_PLUGINS;
use crate::command::ip_batch;

impl Kubernetes {
    /// Gives every node a network, without waiting for anything. The cluster needs kube-proxy.
    pub fn install_bridge_plugin(&self) -> Result<()> {
        self.on_all_nodes(|node| {
            let name = node.host.name();
            let host = self.lab.host(name)?;
            let ranges = self.wait_registered(name)?;
            let next_hops = [host.underlay_v4().to_string(), host.underlay_v6().to_string()];
            let routes =
                ranges.iter().zip(next_hops).map(|(range, via)| format!("route replace {range} via {via} dev {name}"));
            ip_batch(self.lab.switch().namespace(), &Vec::from_iter(routes))?;

            for plugin in ["bridge", "host-local", "portmap"] {
                fs::copy(Path::new(REFERENCE_PLUGINS).join(plugin), node.host.on_disk("/opt/cni/bin").join(plugin))?;
            }
            let subnets = Vec::from_iter(ranges.iter().map(|range| json!([{ "subnet": range }])));
            let ipam = json!({ "type": "host-local", "ranges": subnets });
            let bridge = json!({ "type": "bridge", "isDefaultGateway": true, "hairpinMode": true, "ipam": ipam });
            let host_ports = json!({ "type": "portmap", "capabilities": { "portMappings": true } });
            let list = json!({ "cniVersion": "0.4.0", "name": "bridge", "plugins": [bridge, host_ports] });
            node.host.write("/etc/cni/net.d/10-bridge.conflist", list.to_string())
        })
    }
}
