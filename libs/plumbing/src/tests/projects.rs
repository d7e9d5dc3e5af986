//! Forty compose projects on one host, taken down and up in seeded orders, with the calls that Docker's plugin makes.

use std::collections::BTreeMap;
use std::net::IpAddr;

use overlay_control::api::AddressHold;
use overlay_wire::gossip::NetworkOptions;
use proptest::prelude::*;

use super::config;
use crate::Plumber;

const PROJECTS: usize = 40;

struct Host {
    plumber: Plumber,
    /// The gateway of each project that is up, with the owner of its addresses.
    up: BTreeMap<usize, (IpAddr, String)>,
    /// The address of each container that has ever run, by project and number.
    given: BTreeMap<(usize, usize), IpAddr>,
    pools: usize,
}

impl Host {
    fn hold(&mut self, owner: &str, container: Option<(usize, usize)>) -> IpAddr {
        let network = container.map(|(project, _)| format!("p{project}"));
        let within = self.plumber.config().own_prefixes[0];
        let hold = AddressHold { owner: owner.to_owned(), within, address: None, network, part: None };
        let identity = container.map(|container| format!("{container:?}"));
        self.plumber.reserve_for_container(&hold, identity.as_deref()).unwrap().address
    }

    fn start(&mut self, container: (usize, usize)) {
        let owner = self.up[&container.0].1.clone();
        let address = self.hold(&owner, Some(container));
        assert_eq!(*self.given.entry(container).or_insert(address), address, "{container:?}");
    }

    fn containers(&self, project: usize) -> Vec<(usize, usize)> {
        self.given.keys().copied().filter(|(of, _)| *of == project).collect()
    }

    fn bring_up(&mut self, project: usize) {
        self.pools += 1;
        let owner = format!("docker/{}", self.pools);
        let gateway = self.hold(&owner, None);
        self.up.insert(project, (gateway, owner));
        self.plumber.join_network(&format!("p{project}"), NetworkOptions::default()).unwrap();

        let count = self.containers(project).len().max(1 + project % 3);
        (0..count).rev().for_each(|number| self.start((project, number)));
    }

    fn take_down(&mut self, project: usize) {
        let Some((gateway, owner)) = self.up.remove(&project) else { return };
        for container in self.containers(project) {
            self.plumber.release_for_plugin(self.given[&container], &owner).unwrap();
        }
        self.plumber.release_for_plugin(gateway, &owner).unwrap();
        self.plumber.leave_network(&format!("p{project}")).unwrap();
    }
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 0, ..ProptestConfig::with_cases(2) })]

    #[test]
    fn every_order_of_down_up_and_connect_keeps_the_addresses(
        steps in proptest::collection::vec((0..PROJECTS, 0..10_u8), 100),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let _entered = runtime.enter();
        let state = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let plumber = Plumber::open(config(state.path())).unwrap();
        let mut host = Host { plumber, up: BTreeMap::new(), given: BTreeMap::new(), pools: 0 };
        (0..PROJECTS).for_each(|project| host.bring_up(project));

        for (project, step) in steps {
            match step {
                _ if !host.up.contains_key(&project) => host.bring_up(project),
                0 | 1 => host.start((project, host.containers(project).len())),
                _ => host.take_down(project),
            }
        }
        (0..PROJECTS).for_each(|project| host.take_down(project));
        (0..PROJECTS).rev().for_each(|project| host.bring_up(project));
    }
}
