//! A lab: hosts, their underlay and their containers, made together and removed together.

use anyhow::{Context as _, Result, anyhow, bail};
use overlay_packaging::binaries::Binaries;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::process::{Child, Output, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::errors::{self, ErrorWatch};
use crate::journal::{self, ProcessId};
use crate::nat::{self, Nat, PROXY_PORT, Place};
use crate::netns::{self, View};
use crate::spec::{HostSpec, Impairment, Topology};
use crate::state::{Directory, LabState, PREFIX};
use crate::timing::MAX_WAIT;
use crate::wire::WireSpec;
use crate::{clean, command, impair, underlay, wait_for};

/// One host of a lab.
#[derive(Debug)]
pub struct Host {
    name: String,
    index: usize,
    view: View,
    directory: PathBuf,
    place: Option<Place>,
    pub(crate) daemon: Mutex<Option<Child>>,
    /// Programs of another release than the lab's.
    programs: Mutex<Option<Binaries>>,
}

impl Host {
    /// Its name within the lab.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Its index in the lab, from 0.
    pub fn index(&self) -> usize {
        self.index
    }

    /// Where its processes run.
    pub fn view(&self) -> &View {
        &self.view
    }

    /// The NAT in front of it.
    pub fn nat(&self) -> Option<Nat> {
        self.place.map(|place| place.kind)
    }

    /// Its own IPv4 address where it is behind a NAT.
    pub fn inside_v4(&self) -> Option<Ipv4Addr> {
        self.place.map(Place::inside)
    }

    /// The URL of the HTTP proxy on its router, if there is one.
    pub fn proxy(&self) -> Option<String> {
        self.place.filter(|it| it.kind == Nat::OnlyProxy).map(|it| format!("http://{}:{PROXY_PORT}", it.gateway()))
    }

    /// Its underlay IPv4 address; behind a NAT that of its router.
    pub fn underlay_v4(&self) -> Ipv4Addr {
        underlay::ipv4(self.index)
    }

    /// Its underlay IPv6 address.
    pub fn underlay_v6(&self) -> Ipv6Addr {
        underlay::ipv6(self.index)
    }

    /// The address of the host itself on the overlay.
    pub fn overlay_v4(&self) -> Ipv4Addr {
        Ipv4Addr::new(10, 42, self.number(), 1)
    }

    /// The IPv6 address of the host itself on the overlay.
    pub fn overlay_v6(&self) -> Ipv6Addr {
        Ipv6Addr::new(0xfd42, 0, 0, u16::from(self.number()), 0, 0, 0, 1)
    }

    /// Its overlay prefixes, IPv4 and IPv6.
    pub fn prefixes(&self) -> [String; 2] {
        let number = self.number();
        [format!("10.42.{number}.0/24"), format!("fd42:0:0:{number:x}::/64")]
    }

    /// A path of the host (below `/run` or `/var/lib`) as this process sees it.
    pub fn path(&self, inside: &str) -> PathBuf {
        let inside = inside.replacen("/var/lib/", "lib/", 1).replacen("/run/", "run/", 1);
        self.directory.join(inside)
    }

    /// The file that every run of its daemon appends its output to.
    pub(crate) fn log_path(&self) -> PathBuf {
        self.path("overlayd.log")
    }

    fn number(&self) -> u8 {
        u8::try_from(self.index + 1).expect("a lab has at most 200 hosts, checked when it is made")
    }
}

/// A namespace attached to a host.
#[derive(Debug, Clone)]
pub struct Container {
    /// Its name within the lab, for example `h1c1`.
    pub name: String,
    /// Where its processes run.
    pub view: View,
    /// Its overlay IPv4 address.
    pub v4: Ipv4Addr,
    /// Its overlay IPv6 address.
    pub v6: Ipv6Addr,
}

/// A running lab. Dropping one that this process made removes everything it made, and panics if a daemon logged an
/// ERROR that was not expected.
#[derive(Debug)]
pub struct Lab {
    name: String,
    directory: Directory,
    hosts: Vec<Host>,
    state: Mutex<LabState>,
    pub(crate) binaries: Binaries,
    /// Helper processes besides the daemons: userspace wires and entry points into the lab.
    pub(crate) children: Mutex<Vec<Child>>,
    pub(crate) errors: Arc<ErrorWatch>,
    owned: bool,
}

impl Lab {
    /// Makes the namespaces and links. A name in use is refused.
    pub fn create(name: &str, topology: Topology, hosts: &[HostSpec], binaries: Binaries) -> Result<Lab> {
        if hosts.is_empty() || hosts.len() > 200 {
            bail!("a lab has 1 to 200 hosts");
        }
        let directory = Directory::create(name)?;
        let state = LabState {
            topology,
            hosts: hosts.to_vec(),
            containers: Vec::new(),
            impairments: BTreeMap::new(),
            cut_hosts: Vec::new(),
            cut_pairs: Vec::new(),
        };
        directory.save(&state)?;
        // From here on the value exists, so that a failure below removes what was made.
        let lab = Lab::assemble(name, directory, state, binaries, true);
        lab.build()?;
        Ok(lab)
    }

    /// Opens a lab that another process made; dropping it removes nothing.
    pub fn open(name: &str, binaries: Binaries) -> Result<Lab> {
        let directory = Directory::of(name);
        if !directory.exists() {
            bail!("there is no lab {name}; `{} up` makes one", crate::lab_command());
        }
        let state = directory.load()?;
        Ok(Lab::assemble(name, directory, state, binaries, false))
    }

    fn assemble(name: &str, directory: Directory, state: LabState, binaries: Binaries, owned: bool) -> Lab {
        let hosts = state.hosts.iter().enumerate().map(|(index, spec)| {
            let private = directory.path().join(&spec.name);
            Host {
                name: spec.name.clone(),
                index,
                view: View::with_private(&format!("{PREFIX}{name}-{}", spec.name), &private),
                directory: private,
                place: spec.place(index),
                daemon: Mutex::new(None),
                programs: Mutex::new(None),
            }
        });
        let hosts: Vec<Host> = hosts.collect();
        let errors = Arc::new(ErrorWatch::new(hosts.iter().map(|host| (host.name.clone(), host.log_path()))));
        let children = Mutex::new(Vec::new());
        Lab { name: name.to_owned(), directory, hosts, state: Mutex::new(state), binaries, children, errors, owned }
    }

    fn build(&self) -> Result<()> {
        let state = self.state().clone();
        let switch = self.namespace("sw");
        if state.topology == Topology::Routed {
            netns::create(&switch)?;
        }
        for host in &self.hosts {
            for directory in ["run/netns", "run/overlay", "lib/overlay"] {
                std::fs::create_dir_all(host.directory.join(directory))?;
            }
            netns::create(host.view.namespace())?;
        }
        for host in self.hosts.iter().filter(|host| host.place.is_some_and(|it| it.site == it.number)) {
            netns::create(&underlay::router(host.view.namespace()))?;
        }
        for (host, spec) in self.hosts.iter().zip(&state.hosts) {
            if let Some(wire) = &spec.wire {
                self.start_wire(wire, host, &switch)?;
            }
        }
        let hosts: Vec<(HostSpec, String)> = state
            .hosts
            .iter()
            .zip(&self.hosts)
            .map(|(spec, host)| (spec.clone(), host.view.namespace().to_owned()))
            .collect();
        underlay::build(state.topology, &switch, &hosts)?;
        self.hosts.iter().try_for_each(|host| self.start_tinyproxy(host))
    }

    fn start_tinyproxy(&self, host: &Host) -> Result<()> {
        let Some(place) = host.place.filter(|it| it.kind == Nat::OnlyProxy && it.site == it.number) else {
            return Ok(());
        };
        let (config, router) = (host.path("tinyproxy.conf"), self.router(&host.name)?);
        std::fs::write(&config, nat::proxy_config(place))?;
        let mut command = netns::command(&View::of(&router), &["tinyproxy", "-d", "-c", &config.to_string_lossy()])?;
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let child = command.spawn().context("starting tinyproxy")?;
        self.record(&child, "proxy")?;
        self.children.lock().unwrap_or_else(PoisonError::into_inner).push(child);
        let connect = || Ok(std::net::TcpStream::connect((place.gateway(), PROXY_PORT))?);
        Ok(wait_for("the proxy", MAX_WAIT, || netns::within(&router, connect).ok()).map(drop)?)
    }

    /// The namespace of a host's outermost router.
    pub fn router(&self, host: &str) -> Result<String> {
        let place = self.host(host)?.place.with_context(|| format!("{host} has no router"))?;
        Ok(underlay::router(self.hosts[usize::from(place.site) - 1].view.namespace()))
    }

    fn start_wire(&self, wire: &WireSpec, host: &Host, switch: &str) -> Result<()> {
        let left = format!("{}:eth0", host.view.namespace());
        let right = format!("{switch}:{}", host.name);
        let mut command = std::process::Command::new(self.binaries.path("overlay-lab"));
        command.args(["wire", "--left", &left, "--right", &right, "--faults", &serde_json::to_string(wire)?]);
        let child = command.stdin(Stdio::null()).spawn().context("starting the userspace wire")?;
        self.record(&child, "wire")?;
        self.children.lock().unwrap_or_else(PoisonError::into_inner).push(child);
        let device = |namespace: &str, name: &str| command::ip(&format!("-n {namespace} link show {name}")).is_ok();
        wait_for("the taps of the userspace wire", MAX_WAIT, || {
            (device(host.view.namespace(), "eth0") && device(switch, &host.name)).then_some(())
        })?;
        Ok(())
    }

    /// Its name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The hosts in order.
    pub fn hosts(&self) -> &[Host] {
        &self.hosts
    }

    /// The host with this name; a wrong name is a mistake of the caller.
    pub fn host(&self, name: &str) -> Result<&Host> {
        let known = || self.hosts.iter().map(Host::name).collect::<Vec<_>>().join(", ");
        self.hosts.iter().find(|host| host.name == name).ok_or_else(|| anyhow!("no host {name}; there are {}", known()))
    }

    /// The namespace of the switch.
    pub fn switch(&self) -> View {
        View::of(&self.namespace("sw"))
    }

    /// Where a host or container of this name runs.
    pub fn view(&self, name: &str) -> Result<View> {
        if name == "sw" {
            return Ok(self.switch());
        }
        if self.state().containers.iter().any(|(_, container)| container == name) {
            return Ok(View::with_etc(&self.namespace(name), &self.etc_of(name)));
        }
        Ok(self.host(name)?.view.clone())
    }

    /// A command that will run on a host or in a container.
    pub fn command(&self, name: &str, argv: &[&str]) -> Result<std::process::Command> {
        netns::command(&self.view(name)?, argv)
    }

    /// Runs a program on a host or in a container and waits for it.
    pub fn exec(&self, name: &str, argv: &[&str]) -> Result<Output> {
        self.command(name, argv)?.stdin(Stdio::null()).output().with_context(|| format!("running {argv:?}"))
    }

    /// Starts a command of `overlay-lab` on a host or in a container. It runs until the lab is removed.
    pub fn spawn_helper(&self, place: &str, arguments: &[&str], input: Stdio) -> Result<()> {
        let program = self.binaries.path("overlay-lab");
        let mut command = self.command(place, &[&[program.as_str()], arguments].concat())?;
        self.spawn_in_background(command.stdin(input))
    }

    pub(crate) fn spawn_in_background(&self, command: &mut std::process::Command) -> Result<()> {
        command.stdout(Stdio::null()).stderr(Stdio::null());
        let child = command.spawn().with_context(|| format!("starting {command:?}"))?;
        self.record(&child, "helper")?;
        self.children.lock().unwrap_or_else(PoisonError::into_inner).push(child);
        Ok(())
    }

    /// The path of one of the project's programs, if it is one.
    pub fn binary(&self, program: &str) -> Option<String> {
        ["overlayd", "overlayctl", "overlay-cni", "overlay-docker", "overlay-podman", "overlay-proxy", "overlay-lab"]
            .contains(&program)
            .then(|| self.binaries.path(program))
    }

    /// Gives a host other programs than the lab's, as an upgrade does: for its daemon from the next start on, for
    /// `overlayctl` at once.
    pub fn install(&self, host: &str, programs: Binaries) -> Result<()> {
        *self.host(host)?.programs.lock().unwrap_or_else(PoisonError::into_inner) = Some(programs);
        Ok(())
    }

    /// The path of a program as it is installed on a host.
    pub fn program(&self, host: &Host, name: &str) -> String {
        let own = host.programs.lock().unwrap_or_else(PoisonError::into_inner);
        own.as_ref().unwrap_or(&self.binaries).path(name)
    }

    /// Sets the faults on the link of one host; nothing else changes.
    pub fn impair(&self, host: &str, fault: Impairment) -> Result<()> {
        self.host(host)?;
        self.change(|state| {
            state.impairments.insert(host.to_owned(), fault);
        })
    }

    /// Forwards a UDP port from a host's router to the host.
    pub fn forward_port(&self, host: &str, port: u16) -> Result<()> {
        nat::forward(&self.router(host)?, self.host(host)?.inside_v4().context("it has no router")?, port)
    }

    /// Gives a host a new network namespace with nothing but its underlay link, as a boot does. Its processes are killed.
    pub(crate) fn reset_network(&self, host: &str) -> Result<()> {
        let (host, switch) = (self.host(host)?, self.namespace("sw"));
        let spec = self.state().hosts[host.index].clone();
        command::ip(&format!("-n {switch} link del {}", host.name))?;
        clean::namespace_with_processes(host.view.namespace())?;
        netns::create(host.view.namespace())?;
        underlay::routed(&switch, host.index, &spec, host.view.namespace())
    }

    /// The directory of the lab's small files.
    pub(crate) fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Cuts one host off from all others.
    pub fn cut(&self, host: &str) -> Result<()> {
        self.host(host)?;
        self.change(|state| state.cut_hosts.push(host.to_owned()))
    }

    /// Cuts two hosts off from each other; both still reach the rest.
    pub fn cut_between(&self, one: &str, other: &str) -> Result<()> {
        self.host(one)?;
        self.host(other)?;
        self.change(|state| state.cut_pairs.push((one.to_owned(), other.to_owned())))
    }

    /// Removes every cut that touches a host.
    pub fn heal(&self, host: &str) -> Result<()> {
        self.host(host)?;
        self.change(|state| {
            state.cut_hosts.retain(|cut| cut != host);
            state.cut_pairs.retain(|(one, other)| one != host && other != host);
        })
    }

    fn change(&self, edit: impl FnOnce(&mut LabState)) -> Result<()> {
        let mut state = self.state();
        if state.topology == Topology::Direct {
            bail!("a direct underlay has no switch to inject faults; use the routed one");
        }
        edit(&mut state);
        command::nft(&self.namespace("sw"), &impair::rules(&state))?;
        self.directory.save(&state)
    }

    /// Makes a namespace and attaches it to a host through its daemon.
    pub fn add_container(&self, host: &str, name: &str) -> Result<Container> {
        let host = self.host(host)?;
        let container = format!("{}{name}", host.name);
        self.state().containers.push((host.name.clone(), container.clone()));
        self.directory.save(&self.state())?;
        netns::create(&self.namespace(&container))?;
        self.attach(host, &self.namespace(&container))?;
        self.container(&container)
    }

    /// Makes a namespace that is attached to nothing yet.
    pub fn add_namespace(&self, name: &str) -> Result<View> {
        netns::create(&self.namespace(name))?;
        Ok(View::of(&self.namespace(name)))
    }

    /// A container as it is now, its addresses read from its namespace.
    pub fn container(&self, name: &str) -> Result<Container> {
        let namespace = self.namespace(name);
        let text = command::ip(&format!("-n {namespace} -o addr show scope global"))?;
        let address = |family: &str| -> Result<String> {
            let words: Vec<&str> = text.split_whitespace().collect();
            let found = words.windows(2).find(|pair| pair[0] == family).map(|pair| pair[1]);
            let found = found.ok_or_else(|| anyhow!("{name} has no {family} address"))?;
            Ok(found.split('/').next().unwrap_or(found).to_owned())
        };
        let (v4, v6) = (address("inet")?.parse()?, address("inet6")?.parse()?);
        Ok(Container { name: name.to_owned(), view: View::of(&namespace), v4, v6 })
    }

    /// Host and name of each container.
    pub fn containers(&self) -> Vec<(String, String)> {
        self.state().containers.clone()
    }

    /// The lab stays when this value is dropped and when the process ends.
    pub fn keep(mut self) -> Result<()> {
        self.directory.disown()?;
        self.owned = false;
        Ok(())
    }

    /// Also removes the lab when the process exits, for a lab that is never dropped because tests share it. An unexpected
    /// ERROR that no test has reported by then makes the process fail.
    pub fn remove_at_exit(&self) {
        static LABS: Mutex<BTreeMap<String, Arc<ErrorWatch>>> = Mutex::new(BTreeMap::new());
        extern "C" fn remove() {
            let mut has_failed = false;
            for (name, errors) in LABS.lock().unwrap_or_else(PoisonError::into_inner).iter() {
                if let Some(message) = errors.take_unexpected() {
                    eprintln!("in the shared lab {name}, {message}");
                    has_failed = true;
                }
                if let Err(error) = clean::lab(name) {
                    eprintln!("{error:#}");
                }
            }
            if has_failed {
                // SAFETY: unlike `exit`, `_exit` may be called from an exit handler. 101 is the code of a failed test program.
                unsafe { libc::_exit(101) };
            }
        }
        let mut labs = LABS.lock().unwrap_or_else(PoisonError::into_inner);
        if labs.is_empty() {
            // SAFETY: the function is `extern "C"`, takes nothing and does not unwind.
            unsafe { libc::atexit(remove) };
        }
        labs.insert(self.name.clone(), Arc::clone(&self.errors));
    }

    /// Allows the daemons to log ERROR lines that contain this text; they do not have to. This lasts as long as the lab, so
    /// a test that provokes an error should not share its lab.
    pub fn expect_error(&self, text: &str) {
        self.errors.expect(text);
    }

    /// A guard for the length of one test. It fails the test if a daemon has logged an unexpected ERROR or ends with an unexpected problem, and prints the ends of
    /// the daemons' logs if the test fails for another reason.
    pub fn logs_on_failure(&self) -> LogsOnFailure<'_> {
        LogsOnFailure(self)
    }

    pub(crate) fn record(&self, child: &Child, what: &str) -> Result<()> {
        match ProcessId::of(child.id().cast_signed()) {
            Some(process) => journal::record(&self.directory.journal(), &process, what),
            None => Ok(()), // it has ended already
        }
    }

    pub(crate) fn namespace(&self, name: &str) -> String {
        format!("{PREFIX}{}-{name}", self.name)
    }

    fn state(&self) -> MutexGuard<'_, LabState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if !self.owned {
            return;
        }
        if std::thread::panicking() {
            self.print_logs();
        }
        self.report_problems();
        let daemons =
            self.hosts.iter().filter_map(|host| host.daemon.lock().unwrap_or_else(PoisonError::into_inner).take());
        let others = std::mem::take(&mut *self.children.lock().unwrap_or_else(PoisonError::into_inner));
        for mut child in daemons.chain(others) {
            let _ = child.kill();
            let _ = child.wait();
        }
        // Dropping the lab removes the logs, and the lab must be dropped before the panic.
        let unexpected = self.errors.take_unexpected();
        if let Err(error) = clean::lab(&self.name) {
            eprintln!("{error:#}");
        }
        errors::fail_on(unexpected);
    }
}

/// Checks the daemons' logs for unexpected ERROR lines when dropped, and prints their ends when dropped during a panic.
#[derive(Debug)]
pub struct LogsOnFailure<'a>(&'a Lab);

impl Drop for LogsOnFailure<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.print_logs();
        }
        self.0.report_problems();
        errors::fail_on(self.0.errors.take_unexpected());
    }
}

/// The last lines of a file.
pub(crate) fn tail(path: &Path, lines: usize) -> String {
    let text = String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned();
    let all: Vec<&str> = text.lines().collect();
    all[all.len().saturating_sub(lines)..].join("\n")
}
