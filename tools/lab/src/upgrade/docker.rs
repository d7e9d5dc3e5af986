//! A container of a real dockerd, so that a fixture has the state of Docker's plugin.

use anyhow::{Context as _, Result};
use overlay_netns_harness::engine::{self, EngineHost};
use overlay_netns_harness::{Lab, packages, wait_for};
use std::process::Child;

use super::LIMIT;

const PACKAGES: [&str; 2] = ["docker.io", "busybox-static"];
const START_CONTAINER: &str = "
mkdir -p /var/lib/image/bin; cp /bin/busybox /var/lib/image/bin
tar -C /var/lib/image -c . | docker import - box
docker network create -d overlayd --ipam-driver overlayd shop
docker run -d --name shop-db --network shop --network-alias db.shop.test --label role=db \
    --label overlay.service.name=store --label overlay.service.port=5432 --label overlay.service.check=none \
    box busybox sleep 3600";

/// dockerd and the plugin on one host. They end with this value.
pub(super) struct Docker {
    programs: Vec<Child>,
    _host: EngineHost,
}

impl Docker {
    /// Starts them, and the container `shop-db` in the network `shop`.
    pub(super) fn start(lab: &Lab, host: &str) -> Result<Self> {
        if !PACKAGES.into_iter().all(packages::installed) {
            packages::install(&PACKAGES)?;
        }
        let engine = EngineHost::new(lab, host)?;
        let plugin = engine.spawn("plugin", &[&lab.program(lab.host(host)?, "overlay-docker")])?;
        let options = ["--storage-driver=vfs", "--bridge=none", "--iptables=false", "--cgroup-parent", engine.group()];
        let dockerd = engine.spawn("dockerd", &[&["dockerd"], &options[..]].concat())?;

        wait_for("dockerd", LIMIT, || engine.run(&["docker", "version"]).ok())
            .with_context(|| engine.log("dockerd"))?;
        engine.run(&["sh", "-ec", START_CONTAINER]).with_context(|| engine.log("plugin"))?;
        wait_for("the container's service", LIMIT, || lab.ctl_ok(host, &["service", "show", "store"]).ok())?;
        Ok(Self { programs: vec![dockerd, plugin], _host: engine })
    }
}

impl Drop for Docker {
    fn drop(&mut self) {
        for program in self.programs.drain(..) {
            engine::end(program, libc::SIGKILL);
        }
    }
}
