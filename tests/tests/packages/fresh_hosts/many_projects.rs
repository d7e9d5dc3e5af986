//! Forty projects on one Docker host, and the mishaps of such a host. Its containers keep their addresses, and start at the first try.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use overlay_netns_harness::machine::Machine;
use rand_chacha::ChaCha8Rng;
use rand_core::{Rng as _, SeedableRng as _};

use super::hosts::Hosts;
use super::readme::IMPORT_IMAGE;
use super::terminal::LIMIT;

const PROJECTS: u32 = 40;
const STEPS: usize = 40;
const OVERLAY: &str = "-d overlayd --ipam-driver overlayd";
const RUN: &str = "--restart always --stop-timeout 0 busybox httpd -f";
/// Prints a line with the name, the network and the address of each link of each running container.
const ADDRESSES: &str = "docker inspect -f '{{$name := .Name}}{{range $network, $link := .NetworkSettings.Networks}}\
                         {{$name}}@{{$network}} {{$link.IPAddress}}{{println}}{{end}}' $(docker ps -q)";

/// The projects of one driver. Each has two containers, with the labels by which compose names them.
struct Projects<'a> {
    host: &'a Machine,
    driver: &'static str,
    up: BTreeSet<u32>,
    /// The first address of each container in each network.
    addresses: BTreeMap<String, String>,
    /// The links that have had another address since.
    moved: BTreeSet<String>,
}

impl<'a> Projects<'a> {
    fn new(host: &'a Machine, driver: &'static str) -> Self {
        Self { host, driver, up: BTreeSet::new(), addresses: BTreeMap::new(), moved: BTreeSet::new() }
    }

    fn bring_up(&mut self, project: u32, services: [&str; 2]) -> Result<()> {
        // Docker has no forty subnets of its own.
        let options =
            if self.driver == OVERLAY { OVERLAY.to_owned() } else { format!("--subnet 172.30.{project}.0/24") };
        self.host.sh(&format!("docker network create {options} p{project}"))?;
        for service in services {
            let labels = [format!("project=p{project}"), format!("service={service}"), "container-number=1".to_owned()];
            let labels = labels.map(|label| format!("-l com.docker.compose.{label}")).join(" ");
            self.host.sh(&format!("docker run -d --name p{project}-{service} --network p{project} {labels} {RUN}"))?;
        }
        self.up.insert(project);
        Ok(())
    }

    fn take_down(&mut self, project: u32) -> Result<()> {
        self.up.remove(&project);
        let guests =
            format!("docker network inspect -f '{{{{range .Containers}}}}{{{{.Name}}}} {{{{end}}}}' p{project}");
        let script = format!(
            "docker rm -f p{project}-web p{project}-db
             for guest in $({guests}); do docker network disconnect p{project} $guest; done
             docker network rm p{project}"
        );
        self.host.sh(&script).map(drop)
    }

    /// Connects a running container to another project's network, and calls that project's database.
    fn connect(&self, project: u32, other: u32) -> Result<()> {
        let is_connected = format!("docker inspect p{project}-web | grep -q '\"p{other}\": '");
        self.host.sh(&format!("{is_connected} || docker network connect p{other} p{project}-web"))?;
        self.host
            .until(&format!("docker exec p{project}-web busybox nc -w 2 p{other}-db 80 </dev/null"), LIMIT)
            .map(drop)
    }

    fn note_addresses(&mut self) -> Result<()> {
        for (link, address) in self.host.sh(ADDRESSES)?.lines().filter_map(|line| line.split_once(' ')) {
            if self.addresses.entry(link.to_owned()).or_insert_with(|| address.to_owned()) != address {
                self.moved.insert(format!("{link}: {} became {address}", self.addresses[link]));
            }
        }
        Ok(())
    }

    fn live(&mut self, seed: u64) -> Result<()> {
        for project in 0..PROJECTS {
            self.bring_up(project, ["db", "web"])?;
        }
        self.note_addresses()?;

        let mut random = ChaCha8Rng::seed_from_u64(seed);
        for _ in 0..STEPS {
            let project = random.next_u32() % PROJECTS;
            let other = random.next_u32() % PROJECTS;
            if !self.up.contains(&project) {
                self.bring_up(project, ["web", "db"])?;
            } else if other.is_multiple_of(2) && other != project && self.up.contains(&other) {
                self.connect(project, other)?;
            } else {
                self.take_down(project)?;
            }
        }
        for project in (0..PROJECTS).rev() {
            if !self.up.contains(&project) {
                self.bring_up(project, ["web", "db"])?;
            }
        }
        self.note_addresses()
    }
}

fn start(subject: &str) -> Result<Option<Hosts>> {
    let hosts = Hosts::with_cluster(subject)?;
    hosts.iter().try_for_each(|hosts| hosts.h1.sh(IMPORT_IMAGE).map(drop))?;
    Ok(hosts)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn forty_projects_keep_their_addresses_where_bridges_do_not() -> Result<()> {
    let Some(mut hosts) = start("forty")? else { return Ok(()) };
    let mut bridges = Projects::new(&hosts.h1, "bridge");
    bridges.live(1)?;
    println!("on bridges, {} of {} addresses changed", bridges.moved.len(), bridges.addresses.len());
    ensure!(!bridges.moved.is_empty(), "the control");
    hosts.h1.sh("docker rm -f $(docker ps -aq); docker network prune -f")?;

    let mut overlay = Projects::new(&hosts.h1, OVERLAY);
    overlay.live(1)?;
    ensure!(overlay.moved.is_empty(), "{:#?}", overlay.moved);

    // Both networks need a piece of another's block, and the second one's is cut from the first's.
    hosts.h1.sh(&format!(
        "for network in back front; do docker network create {OVERLAY} $network; done
         docker create --name app --network back {RUN}; docker network connect front app; docker start app"
    ))?;

    reboot_with_the_same_addresses(&mut hosts.h1)
}

fn reboot_with_the_same_addresses(host: &mut Machine) -> Result<()> {
    let before = host.sh(&format!("{ADDRESSES} | sort"))?;
    host.reboot()?;
    let after = host.until(&format!("{ADDRESSES} | sort"), LIMIT)?;
    let moved: Vec<&str> =
        before.lines().filter(|link| !link.is_empty() && !after.lines().any(|now| now == *link)).collect();
    let journal = || host.sh("journalctl -b -u overlay-docker -o short-monotonic | cut -c1-250").unwrap_or_default();
    ensure!(moved.is_empty(), "after a reboot, these are gone: {moved:#?}\n{}", journal());
    host.until("overlayctl status --check", LIMIT).map(drop)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn container_in_two_networks_starts_while_blocks_are_cut() -> Result<()> {
    let Some(hosts) = start("cuts")? else { return Ok(()) };
    let h1 = &hosts.h1;
    let mut projects = Projects::new(h1, OVERLAY);
    (0..7).try_for_each(|project| projects.bring_up(project, ["db", "web"]))?;
    for round in 0..6 {
        h1.sh(&format!(
            "for network in back front side; do docker network create {OVERLAY} ${{network}}{round}; done
             docker create --name app{round} --network back{round} {RUN}
             docker network connect front{round} app{round}; docker start app{round}
             docker network connect side{round} app{round}"
        ))?;
    }
    // Each link has the route to its block, so the container calls from its address there.
    h1.until("test $(docker exec app5 busybox ip route | grep -c '^10.52.0.[0-9]*/[0-9]* via') -ge 3", LIMIT).map(drop)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn addresses_outlast_a_full_disk_and_an_engine_without_its_disk() -> Result<()> {
    let Some(hosts) = start("disks")? else { return Ok(()) };
    let h1 = &hosts.h1;
    h1.sh("systemctl stop overlayd overlay-docker.socket overlay-docker
           mkdir /mnt/small; mount -t tmpfs -o size=4m tmpfs /mnt/small
           for state in overlay overlay-docker; do cp -a /var/lib/$state /mnt/small; mount --bind /mnt/small/$state /var/lib/$state; done
           systemctl start overlayd overlay-docker.socket overlay-docker; overlayctl wait ready")?;
    let mut projects = Projects::new(h1, OVERLAY);
    projects.bring_up(0, ["db", "web"])?;
    projects.note_addresses()?;
    h1.until("grep -q engine /var/lib/overlay-docker/networks/*.json", LIMIT)?;

    // The stop frees some room.
    h1.sh("fill() { ! cat /dev/zero >>/mnt/small/filler; }; fill; docker stop p0-db; sleep 2; fill")?;
    ensure!(h1.sh("docker start p0-db").is_err(), "the control");
    h1.sh("rm /mnt/small/filler; docker start p0-db")?;
    projects.note_addresses()?;

    h1.sh("systemctl stop docker.socket docker; mount -t tmpfs tmpfs /var/lib/docker; systemctl start docker")?;
    h1.until("grep -q dormant_since /var/lib/overlay-docker/networks/*.json", LIMIT)?;
    h1.sh(
        "systemctl stop docker.socket docker; umount /var/lib/docker; systemctl reset-failed; systemctl start docker",
    )?;
    h1.until("test $(docker ps -q | wc -l) = 2", LIMIT)?;
    projects.note_addresses()?;
    ensure!(projects.moved.is_empty(), "{:#?}", projects.moved);
    h1.until("overlayctl status --check", LIMIT).map(drop)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn status_names_flushed_routes_a_lost_socket_and_networks_from_before_a_purge() -> Result<()> {
    let Some(hosts) = start("marks")? else { return Ok(()) };
    let h1 = &hosts.h1;
    Projects::new(h1, OVERLAY).bring_up(0, ["db", "web"])?;
    let says = |words: &str| h1.until(&format!("overlayctl status 2>&1 | grep -F '{words}'"), LIMIT);

    h1.sh("nsenter -n -t $(docker inspect -f '{{.State.Pid}}' p0-db) ip route flush table main")?;
    says("lost their routes to the overlay: p0-db")?;
    let traced = h1.sh("overlayctl trace p0-web p0-db --port 80 || true")?;
    ensure!(traced.contains("lost their routes"), "{traced}");
    h1.sh("docker restart p0-db")?;
    h1.until("overlayctl status --check", LIMIT)?;

    h1.sh("rm /run/overlay/overlayd.sock")?;
    says("systemctl restart overlayd")?;
    h1.sh("systemctl restart overlayd")?;

    let frozen = h1.sh("systemctl kill --signal=SIGSTOP overlay-docker; systemctl show -P MainPID overlay-docker")?;
    h1.until(&format!("! test -e /proc/{}", frozen.trim()), LIMIT * 2)?;
    h1.until("overlayctl status --check", LIMIT)?;

    h1.sh("apt-get -y purge overlayd; apt-get -y install /srv/kept.deb; overlayctl setup --yes || true")?;
    says("from an earlier installation, and no container can start on them: p0")?;
    h1.sh("docker rm -f p0-db p0-web; docker network rm p0")?;
    h1.until("overlayctl status --check", LIMIT).map(drop)
}
