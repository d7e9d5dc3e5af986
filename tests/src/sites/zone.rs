//! BIND with zones that take signed updates, and Pebble, which asks it for the records of DNS challenges through a cache.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;

use anyhow::{Context as _, Result};
use overlay_netns_harness::netns::View;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{run_in, tools, wait_for};
use tempfile::TempDir;

use super::acme::pebble_script;
use super::edge::{Edge, Helper, OUTSIDE};

/// Pebble needs recursion to follow a CNAME between zones. With a root zone of its own, BIND still asks nobody else.
const ZONES: [&str; 4] = ["example.test", "other.test", "example.com", "."];
/// The port of Unbound on loopback. It keeps an answer for up to 60 seconds, as the resolvers of Let's Encrypt do.
const CACHE_PORT: u16 = 5353;
const NO_DELAY: &str = "PEBBLE_VA_NOSLEEP=1";

/// The three servers. They end when this is dropped.
#[derive(Debug)]
pub struct DnsAuthority {
    /// The file with the root of the certificates that Pebble issues.
    pub root: String,
    bind: Helper,
    unbound: Helper,
    pebble: Helper,
    view: View,
    address: String,
    directory: TempDir,
}

/// The accounts that Pebble accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Accounts {
    /// All.
    Any,
    /// Those that are bound to the external account `customer`.
    Bound,
}

impl DnsAuthority {
    /// The secret of the TSIG key `acme`.
    pub const TSIG_SECRET: &str = "dHNpZy1zZWNyZXQtb2YtdGhlLWxhYi0wMTIzNDU2Nzg=";
    /// The key of the external account.
    pub const EAB_KEY: &str = "ZWFiLWtleS1vZi10aGUtbGFiLTAxMjM0NTY3ODlhYmM";

    /// Starts them on the machine outside. Pebble takes up to five seconds to validate.
    pub fn start(edge: &Edge) -> Result<Self> {
        Self::start_with(&edge.outside, OUTSIDE, Accounts::Any, "PEBBLE_VA_SLEEPTIME=5")
    }

    /// Starts them in a namespace that has this address.
    pub fn start_at(view: &View, address: &str, accounts: Accounts) -> Result<Self> {
        Self::start_with(view, address, accounts, NO_DELAY)
    }

    fn start_with(view: &View, address: &str, accounts: Accounts, delay: &str) -> Result<Self> {
        tools::install_bind()?;
        // Debian's AppArmor profile lets BIND write there.
        let directory = tempfile::tempdir_in("/var/cache/bind")?;
        let path = |name: &str| directory.path().join(name);

        fs::write(path("named.conf"), bind_configuration(address))?;
        for zone in ZONES {
            // Nothing answers at the IPv6 address.
            let records =
                format!("$TTL 60\n@ SOA ns admin 1 60 60 600 600\n@ NS ns\nns A {address}\nns AAAA 2001:db8:53::1\n");
            fs::write(path(&format!("db.{zone}")), records)?;
        }
        let bind =
            Helper::spawn(view, &["/usr/sbin/named", "-g", "-4", "-n", "1", "-c", "named.conf"], path("bind.log"))?;

        // A copy is free of the profile, which would keep it out of this directory.
        fs::copy("/usr/sbin/unbound", path("unbound"))?;
        fs::write(path("unbound.conf"), unbound_configuration(address))?;
        let unbound = Helper::spawn(view, &["sh", "-c", "exec ./unbound -d -c unbound.conf"], path("unbound.log"))?;

        let mut script = pebble_script(address, "unused.test", &[("long", 90 * 86_400)])?.replace(NO_DELAY, delay);
        script += &format!(" -dnsserver 127.0.0.1:{CACHE_PORT}");
        if accounts == Accounts::Bound {
            let keys = format!(r#""externalAccountMACKeys":{{"customer":"{}"}}"#, Self::EAB_KEY);
            script =
                script.replace(r#""httpPort""#, &format!(r#""externalAccountBindingRequired":true,{keys},"httpPort""#));
        }
        let pebble = Helper::spawn(view, &["unshare", "--mount", "sh", "-ec", &script], path("pebble.log"))?;

        let root = path("root.crt").display().to_string();
        let authority =
            Self { root, bind, unbound, pebble, view: view.clone(), address: address.to_owned(), directory };
        authority.await_ready().with_context(|| authority.logged())?;
        Ok(authority)
    }

    /// The URL of Pebble's directory.
    pub fn directory_url(&self) -> String {
        format!("https://{}:14000/dir", self.address)
    }

    /// The file with the certificate of that directory.
    pub fn directory_ca(&self) -> String {
        self.directory.path().join("pebble.crt").display().to_string()
    }

    /// The lines of `acme.env` for BIND.
    pub fn credentials(&self) -> String {
        format!(
            "RFC2136_NAMESERVER={}\nRFC2136_TSIG_KEY=acme\nRFC2136_TSIG_ALGORITHM=hmac-sha256.\nRFC2136_TSIG_SECRET={}\n",
            self.address,
            Self::TSIG_SECRET
        )
    }

    /// Gives a host those lines.
    pub fn give_credentials(&self, edge: &Edge, host: &str) -> Result<()> {
        Self::write_credentials(edge, host, &self.credentials())
    }

    /// Replaces a host's `acme.env`.
    pub fn write_credentials(edge: &Edge, host: &str, text: &str) -> Result<()> {
        let directory = edge.lab().certificates(host)?;
        fs::set_permissions(&directory, Permissions::from_mode(0o750))?;
        Ok(fs::write(directory.join("acme.env"), text)?)
    }

    /// Has the proxy `edge` order from Pebble by DNS, and returns the command's output.
    pub fn enable(&self, edge: &Edge) -> Result<String> {
        edge.ctl(&format!(
            "proxy set edge --acme-dns --set acme.directory={} --set acme.ca=@{} --set acme.resolvers={}",
            self.directory_url(),
            self.directory_ca(),
            self.address
        ))
    }

    /// Adds a record, such as `a.example.test 60 TXT b`.
    pub fn add_record(&self, record: &str) -> Result<()> {
        let script = r#"printf 'server %s\nadd %s\nsend\n' "$1" "$2" | nsupdate -y "hmac-sha256:acme:$3""#;
        run_in(&self.view, &["sh", "-c", script, "sh", &self.address, record, Self::TSIG_SECRET]).map(drop)
    }

    /// The values of a name's TXT records.
    pub fn txt(&self, name: &str) -> Result<Vec<String>> {
        self.dig(name, "TXT")
    }

    /// The number of orders that Pebble has taken.
    pub fn orders(&self) -> usize {
        self.pebble.logged().matches("Added order").count()
    }

    /// The number of certificates that it has issued.
    pub fn issued(&self) -> usize {
        self.pebble.logged().matches("Issued certificate").count()
    }

    /// The logs of all three.
    pub fn logged(&self) -> String {
        [&self.bind, &self.unbound, &self.pebble].map(Helper::logged).join("\n")
    }

    fn dig(&self, name: &str, kind: &str) -> Result<Vec<String>> {
        let output = run_in(&self.view, &["dig", "+short", &format!("@{}", self.address), name, kind])?;
        Ok(output.lines().map(|line| line.trim_matches('"').to_owned()).collect())
    }

    fn await_ready(&self) -> Result<()> {
        for zone in ZONES {
            wait_for("BIND", MAX_WAIT, || self.dig(zone, "SOA").ok()?.pop())?;
        }

        let ask_cache = ["dig", "+short", "-p", &CACHE_PORT.to_string(), "@127.0.0.1", ZONES[0], "SOA"];
        wait_for("Unbound", MAX_WAIT, || run_in(&self.view, &ask_cache).ok().filter(|soa| soa.contains("admin")))?;

        let fetch_root = ["curl", "-sSfk", "--noproxy", "*", "-o", &self.root, "https://127.0.0.1:15000/roots/0"];
        wait_for("Pebble", MAX_WAIT, || run_in(&self.view, &fetch_root).ok())?;
        Ok(())
    }
}

fn unbound_configuration(address: &str) -> String {
    format!(
        r#"server:
            interface: 127.0.0.1@{CACHE_PORT}
            so-reuseport: no
            do-ip6: no
            username: ""
            chroot: ""
            directory: "."
            pidfile: ""
            use-syslog: no
            module-config: "iterator"
            local-zone: "test." nodefault
            cache-max-ttl: 60
        forward-zone:
            name: "."
            forward-addr: {address}
        "#
    )
}

fn bind_configuration(address: &str) -> String {
    let zones = ZONES.map(|zone| {
        format!(
            r#"zone "{zone}" {{ type primary; file "db.{zone}"; update-policy {{ grant acme zonesub TXT CNAME; }}; }};"#
        )
    });

    format!(
        r#"options {{
            listen-on {{ {address}; }}; allow-recursion {{ any; }};
            dnssec-validation no; notify no; pid-file none; session-keyfile none;
        }};
        controls {{ }};
        key acme {{ algorithm hmac-sha256; secret "{}"; }};
        {}"#,
        DnsAuthority::TSIG_SECRET,
        zones.join("\n")
    )
}
