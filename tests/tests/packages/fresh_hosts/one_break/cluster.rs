//! README's cluster with its laptop, a client container on each host, and a second site that has a login and certificate files.

use std::fs;
use std::thread;

use anyhow::{Context as _, Result};
use overlay_netns_harness::machine::Machine;
use overlay_netns_harness::run_in;
use overlay_tests::sites::Helper;
use tempfile::TempDir;

use super::super::hosts::Hosts;
use super::super::readme::{self, ADDRESSES, LAPTOP_URL, OUTSIDE, SERVICE_URL, SITE};
use super::breaks::Place;

const GUARDED_SITE: &str = "guarded.example.com";
/// The names that new containers claim in turn. A name must have been released before it comes again.
const NEW_NAMES: u64 = 16;
/// The seconds that a caller waits for its answer.
const ANSWER_S: u32 = 2;

const FUNCTIONS_FILE: &str = "/srv/functions.sh";
/// The functions that the scripts of breaks can use. `new` starts a container that claims the step's name.
const FUNCTIONS: &str = r#"
cd /home/admin
new() {
    port=$1; shift
    docker rm -f new >/dev/null 2>&1
    docker run -d --name new "$@" busybox sh -c "echo hello >/tmp/index.html; exec httpd -f -p $port -h /tmp"
}
good="--network hello_default --label overlay.service.host=$NAME --expose 80"
web() {
    printf 'services:\n  web:\n    restart: always\n    stop_grace_period: 0s\n    %s\n' "${1-}" >compose.override.yaml
    docker compose --progress quiet up -d
}
issue() {
    file=/srv/$1.crt; shift
    openssl req -x509 -key /srv/guarded.key -subj /CN=guarded -addext subjectAltName=DNS:guarded.example.com \
        -addext basicConstraints=CA:FALSE -out "$file" "$@"
}
certify() {
    cp /srv/guarded.key /etc/overlay-proxy/guarded.key
    cp "/srv/$1.crt" /etc/overlay-proxy/guarded.crt
    chmod 0640 /etc/overlay-proxy/guarded.*
}
firewall() {
    nft "table inet admin { chain $1 { type filter hook $1 priority 0; policy $2; ${3-} }; }"
}
"#;

const MAKE_CERTIFICATE: &str = "openssl genpkey -algorithm ec -pkeyopt ec_paramgen_curve:P-256 -out /srv/guarded.key
    issue valid -days 90";

const ADD_CLIENT: &str = "web
    docker run -d --name client --network hello_default --restart always --stop-timeout 0 busybox busybox sleep 86400";

/// The login answers with the status in `/srv/login/status`.
const ADD_LOGIN: &str = r#"
mkdir -p /srv/login/cgi-bin
printf '%s\n' '#!/bin/sh' 'read status </www/status' 'printf "Status: $status\r\n\r\n"' >/srv/login/cgi-bin/auth
chmod +x /srv/login/cgi-bin/auth
echo 200 OK >/srv/login/status
docker run -d --name login --network hello_default --restart always --stop-timeout 0 -v /srv/login:/www \
    --label overlay.service.name=login --label overlay.service.port=80 busybox httpd -f -h /www
overlayctl site settings add login --set forward_auth.to=login --set forward_auth.path=/cgi-bin/auth
overlayctl site add guarded.example.com --to hello-web --hosts h1,h2 --set settings=login --set certificate=files
"#;

/// Somebody who makes requests, with the position of the host at which they enter the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Caller {
    Visitor(usize),
    /// A visitor of the site with the login.
    Member(usize),
    /// A visitor of the name that a new container claims.
    Newcomer(usize),
    Container(usize),
    Device,
}

impl Caller {
    pub(super) const USUAL: [Self; 7] = [
        Self::Visitor(0),
        Self::Visitor(1),
        Self::Member(0),
        Self::Member(1),
        Self::Container(0),
        Self::Container(1),
        Self::Device,
    ];

    fn site(self, scene: Scene) -> String {
        match self {
            Self::Member(_) => GUARDED_SITE.to_owned(),
            Self::Newcomer(_) => new_name(scene.step),
            _ => SITE.to_owned(),
        }
    }
}

/// The host that a step has chosen, and the step's number.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Scene {
    pub(super) host: usize,
    pub(super) step: u64,
}

pub(super) struct Cluster {
    laptop: Machine,
    _authority: Helper,
    hosts: Hosts,
    directory: TempDir,
}

impl Cluster {
    pub(super) fn start() -> Result<Option<Self>> {
        let directory = tempfile::tempdir()?;
        let names = Vec::from_iter((0..NEW_NAMES).map(new_name).chain([SITE.to_owned()])).join(" ");
        let Some((hosts, authority)) = readme::start_site("break", directory.path(), &names)? else { return Ok(None) };
        // The login goes with h1, which is switched off first.
        hosts.lab.expect_problems(&["SITE_UNSERVED"]);
        for machine in [&hosts.h1, &hosts.h2] {
            fs::write(machine.path(FUNCTIONS_FILE), FUNCTIONS)?;
        }

        let (_, laptop_steps) = readme::read_steps()?;
        let laptop = readme::admit_laptop(&hosts, laptop_steps.first().context("no device is added")?)?;

        hosts.h1.sh(&format!(". {FUNCTIONS_FILE}; {MAKE_CERTIFICATE}"))?;
        for file in ["/srv/guarded.key", "/srv/valid.crt"] {
            fs::copy(hosts.h1.path(file), hosts.h2.path(file))?;
        }
        let roots = [directory.path().join("root.crt"), hosts.h1.path("/srv/valid.crt")].map(fs::read_to_string);
        fs::write(directory.path().join("roots.crt"), roots.into_iter().collect::<Result<String, _>>()?)?;

        let cluster = Self { laptop, _authority: authority, hosts, directory };
        cluster.run(Place::Both, Scene::default(), &format!("certify valid; {ADD_CLIENT}"))?;
        cluster.run(Place::First, Scene::default(), ADD_LOGIN)?;
        Ok(Some(cluster))
    }

    pub(super) fn host(&self, position: usize) -> &Machine {
        [&self.hosts.h1, &self.hosts.h2][position]
    }

    /// Runs a script on the scene's host, or on both at once.
    pub(super) fn run(&self, place: Place, scene: Scene, script: &str) -> Result<()> {
        let script = format!("NAME={}; . {FUNCTIONS_FILE}; {script}", new_name(scene.step));
        let positions = if place == Place::Both { vec![0, 1] } else { vec![scene.host] };
        side_by_side(&positions, |position| self.host(position).sh(&script).map(drop)).into_iter().collect()
    }

    /// Makes one request for each caller, and returns those that got no page, each with its error.
    pub(super) fn failing(&self, callers: &[Caller], scene: Scene) -> Vec<(Caller, String)> {
        let errors = side_by_side(callers, |caller| match self.request(caller, scene) {
            Ok(page) if page.trim() == "hello" => None,
            Ok(page) => Some((caller, page)),
            Err(error) => Some((caller, format!("{error:#}"))),
        });
        errors.into_iter().flatten().collect()
    }

    fn request(&self, caller: Caller, scene: Scene) -> Result<String> {
        match caller {
            Caller::Visitor(host) | Caller::Member(host) | Caller::Newcomer(host) => {
                let curl = format!(
                    "curl -sSf -m {ANSWER_S} --noproxy * --cacert {}/roots.crt --resolve {site}:443:{} https://{site}/",
                    self.directory.path().display(),
                    ADDRESSES[host],
                    site = caller.site(scene),
                );
                run_in(&self.hosts.lab.view("h3")?, &Vec::from_iter(curl.split(' ')))
            }
            // This enters the container as `docker exec` does, at a fraction of the cost.
            Caller::Container(host) => self.host(host).sh(&format!(
                "timeout {ANSWER_S} nsenter -t \"$(pgrep -xf 'busybox sleep 86400')\" -n -m /bin/busybox wget -qO- {SERVICE_URL}"
            )),
            Caller::Device => self.laptop.sh(&format!("timeout {ANSWER_S} curl -sSf {LAPTOP_URL}")),
        }
    }

    /// Whether `trace` says that a caller's request passes, and its output.
    pub(super) fn trace(&self, caller: Caller, scene: Scene) -> Result<(bool, String)> {
        let (host, words) = match caller {
            Caller::Visitor(host) | Caller::Member(host) | Caller::Newcomer(host) => {
                (host, format!("{OUTSIDE} https://{}/", caller.site(scene)))
            }
            Caller::Container(host) => (host, "client hello-web --port 80".to_owned()),
            Caller::Device => (0, "laptop hello-web --port 80".to_owned()),
        };
        let output = self.host(host).output(&format!("overlayctl trace {words} 2>&1"))?;
        let said = String::from_utf8_lossy(&output.stdout);

        let passes = output.status.success() || said.lines().any(|line| line.starts_with("passes"));
        Ok((passes, said.into_owned()))
    }
}

fn new_name(step: u64) -> String {
    format!("new{}.example.com", step % NEW_NAMES)
}

fn side_by_side<I: Copy + Send, T: Send>(inputs: &[I], work: impl Fn(I) -> T + Sync) -> Vec<T> {
    let work = &work;
    thread::scope(|scope| {
        let threads: Vec<_> = inputs.iter().map(|&input| scope.spawn(move || work(input))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    })
}
