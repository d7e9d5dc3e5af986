//! The upstream DNS servers: those in the configuration, or those in the host's `/etc/resolv.conf`.

use std::net::{IpAddr, Ipv6Addr, SocketAddr, ToSocketAddrs as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use arc_swap::ArcSwapOption;
use overlay_resolver::ServerLiveness;
use overlay_services::DnsQuestion;
use parking_lot::Mutex;

/// Servers used at most, as by the C library.
const MAX_SERVERS: usize = 3;
/// The most `nameserver` lines that are read.
const MAX_NAMESERVER_LINES: usize = 16;
/// Interval between checks of the file.
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);
const PORT: u16 = 53;
const RESOLV_CONF: &str = "/etc/resolv.conf";
/// The largest file read, in bytes.
const MAX_BYTES: u64 = 64 * 1024;

#[derive(Debug)]
pub(crate) struct DnsUpstreams {
    source: UpstreamSource,
    /// Addresses that lead back to us.
    own: Vec<IpAddr>,
    read: Mutex<ResolvConfCache>,
    /// The DNS of the Kubernetes cluster, if this host is a member of one.
    pub(crate) cluster: ArcSwapOption<ClusterDns>,
    pub(super) liveness: ServerLiveness,
}

/// The DNS Service of a Kubernetes cluster.
#[derive(Debug)]
pub(crate) struct ClusterDns {
    /// The domain that it answers for.
    pub(crate) domain: String,
    /// Its ClusterIP.
    pub(crate) server: IpAddr,
}

#[derive(Debug)]
enum UpstreamSource {
    Configured(Vec<IpAddr>),
    File(PathBuf),
}

#[derive(Debug, Default)]
struct ResolvConfCache {
    checked_at: Option<Instant>,
    modified: Option<SystemTime>,
    /// The servers as the file writes them.
    written: Vec<String>,
    servers: Vec<SocketAddr>,
}

impl DnsUpstreams {
    /// The configured servers, or those of the host's file.
    pub(crate) fn new(configured: Option<Vec<IpAddr>>, own: &[IpAddr]) -> Self {
        let source = configured.map_or_else(|| UpstreamSource::File(RESOLV_CONF.into()), UpstreamSource::Configured);
        Self {
            source,
            own: own.to_vec(),
            read: Mutex::default(),
            cluster: ArcSwapOption::empty(),
            liveness: ServerLiveness::default(),
        }
    }

    /// The servers for one question. Names of a Kubernetes cluster go to its DNS and nowhere else.
    /// `chosen` are the servers that the client's engine has named for it, if any.
    pub(crate) fn servers_for(&self, question: &DnsQuestion, chosen: &[IpAddr]) -> Vec<SocketAddr> {
        match self.cluster_server(question) {
            // Twice: a query may be refused while a gateway or a pod is replaced.
            Some(server) => vec![SocketAddr::new(server, PORT); 2],
            None if chosen.is_empty() => self.servers(),
            None => self.usable(chosen.iter().map(|ip| SocketAddr::new(*ip, PORT))),
        }
    }

    /// The DNS of the Kubernetes cluster, if the question is for one of its names.
    pub(super) fn cluster_server(&self, question: &DnsQuestion) -> Option<IpAddr> {
        self.cluster.load().as_ref().filter(|cluster| question.is_within(&cluster.domain)).map(|cluster| cluster.server)
    }

    /// The host's search domains. Few queries need them, so the file is read each time.
    pub(super) fn search_domains(&self) -> Vec<String> {
        overlay_formats::resolv_conf::search_domains(&std::fs::read_to_string(RESOLV_CONF).unwrap_or_default())
    }

    /// The servers now, without those that would lead back to us.
    pub(crate) fn servers(&self) -> Vec<SocketAddr> {
        match &self.source {
            UpstreamSource::Configured(servers) => self.usable(servers.iter().map(|ip| SocketAddr::new(*ip, PORT))),
            UpstreamSource::File(path) => {
                let mut read = self.read.lock();
                if read.checked_at.is_none_or(|checked_at| checked_at.elapsed() >= RELOAD_INTERVAL) {
                    read.checked_at = Some(Instant::now());
                    self.reload(path, &mut read);
                }
                read.servers.clone()
            }
        }
    }

    fn reload(&self, path: &Path, read: &mut ResolvConfCache) {
        let metadata = std::fs::metadata(path).ok().filter(|metadata| metadata.len() <= MAX_BYTES);
        let modified = metadata.and_then(|metadata| metadata.modified().ok());
        if modified.is_none() || modified != read.modified {
            read.modified = modified;
            let text = modified.and_then(|_| std::fs::read_to_string(path).ok()).unwrap_or_default();
            read.written = parse(&text).take(MAX_NAMESERVER_LINES).map(str::to_owned).collect();
        }
        // Resolved each time, because a recreated interface has a new index.
        read.servers = self.usable(read.written.iter().filter_map(|written| address(written)));
    }

    fn usable(&self, servers: impl Iterator<Item = SocketAddr>) -> Vec<SocketAddr> {
        servers.filter(|server| !self.own.contains(&server.ip())).take(MAX_SERVERS).collect()
    }

    /// The servers in the host's file, if none of them is usable.
    pub(crate) fn unusable_servers(&self) -> Option<Vec<String>> {
        let is_none = self.servers().is_empty();
        let written = self.read.lock().written.clone();
        (is_none && !written.is_empty()).then_some(written)
    }
}

/// The values of the `nameserver` lines in a resolv.conf(5).
fn parse(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter_map(|line| {
        let mut fields = line.split_ascii_whitespace();
        fields.next().filter(|word| *word == "nameserver").and_then(|_| fields.next())
    })
}

/// The address of a server; a link-local one has its interface behind it, as in `fe80::1%eth0` (RFC 4007, section 11).
fn address(written: &str) -> Option<SocketAddr> {
    match written.split_once('%') {
        None => Some(SocketAddr::new(written.parse().ok()?, PORT)),
        // Never a name: that would be looked up.
        Some((ip, _)) => {
            ip.parse::<Ipv6Addr>().ok()?;
            (written, PORT).to_socket_addrs().ok()?.next()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_of_the_file_are_used_but_for_our_own() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("resolv.conf");
        let own: IpAddr = "10.42.1.1".parse().unwrap();
        let text = "# nameserver 192.0.2.9\nsearch x\nnameserver 10.42.1.1\nnameserver 192.0.2.53\n nameserver ::1 \n\
                    nameserver fe80::1%none\nnameserver nonsense\nnameserver 192.0.2.54\nnameserver 192.0.2.55\n";
        std::fs::write(&path, text).unwrap();
        let upstreams = DnsUpstreams { source: UpstreamSource::File(path), ..DnsUpstreams::new(None, &[own]) };
        let shown: Vec<String> = upstreams.servers().iter().map(|server| server.ip().to_string()).collect();
        assert_eq!(shown, ["192.0.2.53", "::1", "192.0.2.54"]);
        let configured = DnsUpstreams::new(Some(vec![own, "192.0.2.1".parse().unwrap()]), &[own]);
        assert_eq!(configured.servers(), ["192.0.2.1:53".parse::<SocketAddr>().unwrap()]);
        assert!(DnsUpstreams::new(Some(Vec::new()), &[]).servers().is_empty());
    }

    #[test]
    fn only_names_of_the_cluster_go_to_its_dns() {
        let upstreams = DnsUpstreams::new(Some(vec![[192, 0, 2, 53].into()]), &[]);
        let dns = ClusterDns { domain: "cluster.local".to_owned(), server: [10, 96, 0, 10].into() };
        upstreams.cluster.store(Some(dns.into()));
        let is_for_cluster = |labels: &[&str]| {
            let mut query = vec![0, 1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0];
            query.extend(labels.iter().flat_map(|label| [&[label.len() as u8], label.as_bytes()].concat()));
            query.extend([0, 0, 1, 0, 1]);
            upstreams.servers_for(&overlay_services::question(&query).unwrap().1, &[])[0].ip()
                == IpAddr::from([10, 96, 0, 10])
        };
        assert!(is_for_cluster(&["web", "shop", "svc", "Cluster", "local"]) && is_for_cluster(&["cluster", "local"]));
        for other in
            [&["local"][..], &["mycluster", "local"], &["cluster", "local", "org"], &["a.cluster", "local"], &[]]
        {
            assert!(!is_for_cluster(other), "{other:?}");
        }
    }

    #[test]
    fn server_with_a_link_local_address_is_asked_by_its_interface() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("resolv.conf");
        let of = |text: &str| {
            std::fs::write(&path, text).unwrap();
            DnsUpstreams { source: UpstreamSource::File(path.clone()), ..DnsUpstreams::new(None, &[]) }
        };
        // The loopback device is number 1 in every namespace.
        for written in ["fe80::1%lo", "fe80::1%1"] {
            let upstreams = of(&format!("nameserver {written}\n"));
            assert_eq!(upstreams.servers(), ["[fe80::1%1]:53".parse::<SocketAddr>().unwrap()], "{written}");
            assert_eq!(upstreams.unusable_servers(), None);
        }
        assert_eq!(of("nameserver fe80::1%none\n").unusable_servers().unwrap(), ["fe80::1%none"]);
        assert_eq!(of("search example.org\n").unusable_servers(), None, "it names none");
    }
}
