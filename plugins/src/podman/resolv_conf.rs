//! Repairs the `resolv.conf` of a container that is in several networks.
//!
//! podman writes the file after the plugin has answered, and causes three problems for us. It lists the networks'
//! servers in random order, and if aardvark-dns comes first it denies that our names exist. `network disconnect`
//! removes our server even if another overlay network still needs it. `network connect` adds no search domain. So the
//! plugin leaves a background process that waits for podman's next write, repairs the file and exits. Our server
//! refuses queries for aardvark-dns's names, so resolvers move on to that server.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::mem::MaybeUninit;
use std::net::IpAddr;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use serde::{Deserialize, Serialize};

use super::caller::{self, PodmanProcess};
use super::{background_command, message, settings};
use crate::link::{LinkError, LinkErrorKind};

/// The verb by which the plugin calls itself.
pub(super) const VERB: &str = "watch-resolv-conf";
const NAME: &str = "resolv.conf";
/// The search domain of aardvark-dns. It goes before ours, so that a neighbour on podman's bridge wins over a container of the same
/// name in some other network of the cluster.
const PODMAN_DOMAIN: &str = "dns.podman";
/// How long to wait for podman's write when podman keeps running, as a service or in the foreground.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
/// How often the watcher checks whether podman is still running.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The size in bytes above which the file is left alone. The container can write to it.
const MAX_FILE_BYTES: u64 = 1 << 16;

/// The file of one container.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ResolvConf(PathBuf);

/// The entries that the file must have.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct RequiredEntries {
    /// The first server.
    pub(super) server: IpAddr,
    /// A domain to search.
    pub(super) domain: Option<String>,
    /// The host ends of the container's overlay links. Once all are gone, the file needs no repair.
    pub(super) links: Vec<String>,
}

/// The watcher's input.
#[derive(Debug, Serialize, Deserialize)]
struct RepairTask {
    file: ResolvConf,
    wanted: RequiredEntries,
    podman: Option<u32>,
}

impl ResolvConf {
    /// Where podman has the file of a container, or will write it.
    pub(super) fn of(caller: &PodmanProcess, container: &str) -> Option<Self> {
        let run_root = caller.option("--runroot").map_or_else(settings::run_root, PathBuf::from);
        // One for each storage driver: `overlay-containers`.
        let stores = fs::read_dir(run_root).ok()?.flatten().map(|entry| entry.path());
        let found = stores.map(|store| store.join(container).join("userdata")).find(|directory| directory.is_dir());
        found.map(|directory| Self(directory.join(NAME)))
    }

    /// The server that is asked first.
    pub(super) fn first_server(&self) -> Option<IpAddr> {
        let text = read(&File::open(&self.0).ok()?).ok()?;
        text.lines().find_map(|line| values(line, "nameserver")?.next()?.parse().ok())
    }

    /// Whether podman has written it, for this start of the container or an earlier one.
    pub(super) fn is_written(&self) -> bool {
        self.0.metadata().is_ok_and(|file| file.len() > 0)
    }

    /// Repairs the file, now and after podman's next write. A failure affects only DNS, and is reported to podman's
    /// user.
    pub(super) fn keep(self, wanted: RequiredEntries, caller: &PodmanProcess) {
        let path = self.0.clone();
        let task = RepairTask { file: self, wanted, podman: caller.process };
        if let Err(error) = task.repair().and_then(|_| task.start_watcher()) {
            eprintln!("warning: the container may be unable to resolve overlay names: {}: {error}", path.display());
        }
    }
}

impl RepairTask {
    /// The watch is set here and handed over, so that the watcher misses nothing while it starts.
    fn start_watcher(&self) -> io::Result<()> {
        let changes = inotify::init(CreateFlags::CLOEXEC)?;
        let directory = self.file.0.parent().unwrap_or(Path::new("/"));
        inotify::add_watch(&changes, directory, WatchFlags::CLOSE_WRITE | WatchFlags::MOVED_TO)?;
        background_command(VERB, self)?.stdin(changes).spawn().map(drop)
    }

    /// Repairs the file and returns whether it had content. podman creates an empty one first.
    fn repair(&self) -> io::Result<bool> {
        let file = match File::open(&self.file.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            other => other?,
        };
        let before = read(&file)?;
        let is_linked = self.wanted.links.iter().any(|link| Path::new("/sys/class/net").join(link).exists());
        let after = repaired(&before, &self.wanted);
        if !before.is_empty() && is_linked && after != before {
            // In place, because the file is mounted in the container; and never empty, because programs read it meanwhile.
            let file = File::options().write(true).open(&self.file.0)?;
            file.write_all_at(after.as_bytes(), 0)?;
            file.set_len(after.len() as u64)?;
        }
        Ok(!before.is_empty())
    }
}

/// Runs the watcher. Writes in the file's directory are reported on standard input.
pub(super) fn watch(task: &str) -> Result<(), LinkError> {
    let task: Arc<RepairTask> = Arc::new(message::parse(task.as_bytes())?);
    let followed = Arc::clone(&task);
    let (podman, end) = (task.podman, Instant::now() + WRITE_TIMEOUT);
    let (done, is_done) = std::sync::mpsc::channel();
    let follow = move || {
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut changes = inotify::Reader::new(io::stdin(), &mut buffer);
        while let Ok(change) = changes.next() {
            let is_it = change.file_name().is_some_and(|name| name.to_bytes() == NAME.as_bytes());
            if is_it && followed.repair().unwrap_or(true) {
                break;
            }
        }
        let _ = done.send(());
    };
    let started = std::thread::Builder::new().spawn(follow);
    started.map_err(|error| LinkError::new(LinkErrorKind::Io, "no thread could be started", error.to_string()))?;
    while is_done.recv_timeout(POLL_INTERVAL).is_err() {
        if Instant::now() >= end || podman.is_some_and(|process| !caller::file(process, "exe").exists()) {
            // On a busy host, the other thread may not have seen podman's last write yet. Nobody is left to tell of an error.
            let _ = task.repair();
            break;
        }
    }
    Ok(())
}

/// Parses arbitrary bytes as a `resolv.conf`.
pub(super) fn check_parsing(bytes: &[u8]) {
    let required =
        RequiredEntries { server: [10, 42, 0, 1].into(), domain: Some("ctr.example".to_owned()), links: Vec::new() };
    let _ = repaired(&String::from_utf8_lossy(bytes), &required);
}

fn read(file: &File) -> io::Result<String> {
    let mut text = String::new();
    if file.take(MAX_FILE_BYTES + 1).read_to_string(&mut text)? as u64 > MAX_FILE_BYTES {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    Ok(text)
}

/// The values of a line that begins with a keyword.
fn values<'a>(line: &'a str, keyword: &str) -> Option<impl Iterator<Item = &'a str> + use<'a>> {
    let mut values = line.split_ascii_whitespace();
    (values.next() == Some(keyword)).then_some(values)
}

/// Returns the file with our server first, our domain after podman's, no duplicates, and all other lines unchanged.
fn repaired(text: &str, required: &RequiredEntries) -> String {
    let once = |all: Vec<&str>| -> Vec<String> {
        let mut seen = std::collections::BTreeSet::new();
        all.into_iter().filter(|value| seen.insert(*value)).map(str::to_owned).collect()
    };
    let server = required.server.to_string();
    let servers = text.lines().filter_map(|line| values(line, "nameserver")?.next());
    let servers = once([server.as_str()].into_iter().chain(servers).collect());
    // The last line counts.
    let mut search: Vec<&str> =
        text.lines().rev().find_map(|line| values(line, "search")).into_iter().flatten().collect();
    if let Some(domain) = &required.domain {
        let first = search.contains(&PODMAN_DOMAIN).then_some(PODMAN_DOMAIN);
        search.splice(..0, first.into_iter().chain([domain.as_str()]));
    }
    let search = Some(once(search)).filter(|all| !all.is_empty()).map(|all| format!("search {}", all.join(" ")));
    let servers = servers.into_iter().map(|server| format!("nameserver {server}"));
    let rest = text.lines().filter(|line| values(line, "nameserver").is_none() && values(line, "search").is_none());
    search.into_iter().chain(servers).chain(rest.map(str::to_owned)).map(|line| line + "\n").collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn required(domain: Option<&str>, link: &str) -> RequiredEntries {
        RequiredEntries {
            server: [10, 42, 0, 1].into(),
            domain: domain.map(str::to_owned),
            links: vec![link.to_owned()],
        }
    }

    #[test]
    fn our_server_comes_first_and_podmans_domain_before_ours() {
        let text = "search ctr.o lan dns.podman ctr.o lan\nnameserver 10.89.0.1\nnameserver 10.42.0.1\r\nnameserver 10.42.0.1\noptions ndots:2";
        let right = "search dns.podman ctr.o lan\nnameserver 10.42.0.1\nnameserver 10.89.0.1\noptions ndots:2\n";
        assert_eq!(repaired(text, &required(Some("ctr.o"), "")), right);
        assert_eq!(repaired(right, &required(Some("ctr.o"), "")), right);
        assert_eq!(repaired("search lan\n", &required(Some("ctr.o"), "")), "search ctr.o lan\nnameserver 10.42.0.1\n");
        assert_eq!(repaired("search b a\n", &required(None, "")), "search b a\nnameserver 10.42.0.1\n");
    }

    #[test]
    fn file_is_left_alone_while_empty_or_huge_and_when_no_link_is_left() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let after = |text: &str, link| {
            fs::write(&file, text).unwrap();
            let _ = RepairTask { file: ResolvConf(file.path().to_owned()), wanted: required(None, link), podman: None }
                .repair();
            fs::read_to_string(&file).unwrap()
        };
        assert_eq!(after("nameserver 10.42.0.1\nnameserver 10.42.0.1\n", "lo"), "nameserver 10.42.0.1\n");
        for (text, link) in [("", "lo"), ("#".repeat(1 << 17).as_str(), "lo"), ("search a\n", "no-such-link")] {
            assert_eq!(after(text, link), text);
        }
    }
}
