//! Health check definitions, and registrations: an instance with its checks.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::instance::{Health, Instance, is_id};
use super::{SpecError, TimeSpan, is_service_name};

/// The shortest time between two runs of a check.
pub(crate) const MIN_CHECK_INTERVAL: TimeSpan = TimeSpan::from_millis(100);
const MAX_URL_BYTES: usize = 1024;

/// The test that a check runs.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CheckProbe {
    /// Only opens a TCP connection.
    Tcp(SocketAddr),
    /// Requests a URL: 2xx is passing, 429 is a warning, and everything else is critical. Redirects are not followed.
    Http(String),
    /// Expects a status update at least this often.
    Ttl(TimeSpan),
}

/// One check of an instance.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CheckSpec {
    /// Its id, unique on its host. If empty, it is derived from the instance's id.
    #[serde(default)]
    pub id: String,
    /// Its display name. If empty, a description of what it does is used.
    #[serde(default)]
    pub name: String,
    /// The test to run.
    #[serde(flatten)]
    pub probe: CheckProbe,
    /// The time between two runs.
    #[serde(default = "interval")]
    pub interval: TimeSpan,
    /// The timeout for one run.
    #[serde(default = "timeout")]
    pub timeout: TimeSpan,
    /// Consecutive failures before it becomes critical.
    #[serde(default = "fall")]
    pub fall: u8,
    /// Consecutive successes before it stops being critical.
    #[serde(default = "rise")]
    pub rise: u8,
    /// Its status before the first result.
    #[serde(default)]
    pub initial: Health,
    /// How long it may stay critical before its instance is permanently removed; 0 means forever.
    #[serde(default)]
    pub deregister_after: TimeSpan,
    /// Free-form notes.
    #[serde(default)]
    pub notes: String,
}

fn interval() -> TimeSpan {
    TimeSpan::from_secs(10)
}

fn timeout() -> TimeSpan {
    TimeSpan::from_secs(2)
}

fn fall() -> u8 {
    3
}

fn rise() -> u8 {
    2
}

impl CheckSpec {
    /// A check with the default timing.
    #[must_use]
    pub fn new(probe: CheckProbe) -> Self {
        Self {
            id: String::new(),
            name: String::new(),
            probe,
            interval: interval(),
            timeout: timeout(),
            fall: fall(),
            rise: rise(),
            initial: Health::Critical,
            deregister_after: TimeSpan::ZERO,
            notes: String::new(),
        }
    }

    /// Its display name.
    #[must_use]
    pub fn title(&self) -> String {
        if !self.name.is_empty() {
            return self.name.clone();
        }
        match &self.probe {
            CheckProbe::Tcp(address) => format!("TCP {address}"),
            CheckProbe::Http(url) => format!("HTTP {url}"),
            CheckProbe::Ttl(ttl) => format!("TTL {ttl}"),
        }
    }

    /// The name shown to other hosts and to containers. A URL is reduced to host and port, since the rest may hold a
    /// secret.
    fn public_title(&self) -> String {
        match &self.probe {
            CheckProbe::Http(url) if self.name.is_empty() => {
                let authority = url.trim_start_matches("http://").split(['/', '?', '#']).next().unwrap_or_default();
                format!("HTTP {}", authority.rsplit('@').next().unwrap_or_default())
            }
            _ => self.title(),
        }
    }

    /// Validates the check.
    ///
    /// # Errors
    /// The first invalid value, with its field.
    pub fn check(&self) -> Result<(), SpecError> {
        let refuse = |field, why: String| Err(SpecError::new(field, why));
        match &self.probe {
            CheckProbe::Tcp(address) if address.port() == 0 => {
                return refuse("tcp", "port 0 cannot be reached".to_owned());
            }
            CheckProbe::Http(url) => {
                let rest = url.strip_prefix("http://").unwrap_or_default();
                let is_plain = url.len() <= MAX_URL_BYTES && url.bytes().all(|byte| byte.is_ascii_graphic());
                if !is_plain || rest.is_empty() || rest.starts_with('/') {
                    return refuse("http", "write a URL, as in http://10.42.1.7:8080/healthz".to_owned());
                }
            }
            CheckProbe::Ttl(ttl) if *ttl < MIN_CHECK_INTERVAL => {
                return refuse("ttl", format!("{ttl} is below {MIN_CHECK_INTERVAL}"));
            }
            CheckProbe::Tcp(_) | CheckProbe::Ttl(_) => {}
        }
        if !matches!(self.probe, CheckProbe::Ttl(_)) {
            if self.interval < MIN_CHECK_INTERVAL {
                return refuse("interval", format!("{} is below {MIN_CHECK_INTERVAL}", self.interval));
            }
            if self.timeout.is_zero() || self.timeout > self.interval {
                return refuse(
                    "timeout",
                    format!("{} is zero, or longer than the interval {}", self.timeout, self.interval),
                );
            }
        }
        if self.fall == 0 || self.rise == 0 {
            return refuse("fall", "`fall` and `rise` must be at least 1".to_owned());
        }
        if !self.deregister_after.is_zero() && self.deregister_after < TimeSpan::from_secs(60) {
            return refuse("deregister_after", format!("{} is below 1m", self.deregister_after));
        }
        if !self.id.is_empty() && !is_id(&self.id) {
            return refuse("id", "a check's id is 1 to 128 printable characters".to_owned());
        }
        Ok(())
    }
}

/// An instance as it is registered on its host.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Registration {
    /// The service.
    pub service: String,
    /// Its id, unique on this host. If empty, the service's name is used.
    #[serde(default)]
    pub id: String,
    /// Where it listens.
    pub address: IpAddr,
    /// Its port; 0 means the ports in the service's definition.
    #[serde(default)]
    pub port: u16,
    /// Its share of new connections, 0 to 256.
    #[serde(default = "weight")]
    pub weight: u16,
    /// Tags.
    #[serde(default)]
    pub tags: Vec<String>,
    /// Metadata.
    #[serde(default)]
    pub meta: BTreeMap<String, String>,
    /// Whether its address may lie outside this host's prefixes.
    #[serde(default)]
    pub external: bool,
    /// Its checks; with none it is passing.
    #[serde(default, rename = "check")]
    pub checks: Vec<CheckSpec>,
}

fn weight() -> u16 {
    1
}

impl Registration {
    /// A registration without checks.
    #[must_use]
    pub fn new(service: &str, address: IpAddr, port: u16) -> Self {
        Self {
            service: service.to_owned(),
            id: String::new(),
            address,
            port,
            weight: weight(),
            tags: Vec::new(),
            meta: BTreeMap::new(),
            external: false,
            checks: Vec::new(),
        }
    }

    /// Fills in missing ids and validates the registration.
    ///
    /// # Errors
    /// The first invalid value, with its field.
    pub fn complete(mut self) -> Result<Self, SpecError> {
        if !is_service_name(&self.service) {
            return Err(SpecError::new("service", SpecError::name(&self.service)));
        }
        if self.id.is_empty() {
            self.id.clone_from(&self.service);
        }
        let count = self.checks.len();
        for (number, check) in (1..).zip(&mut self.checks) {
            check.check()?;
            if check.id.is_empty() {
                check.id =
                    if count == 1 { format!("service:{}", self.id) } else { format!("service:{}:{number}", self.id) };
            }
        }
        let ids: std::collections::BTreeSet<&String> = self.checks.iter().map(|check| &check.id).collect();
        if ids.len() != count {
            return Err(SpecError::new("check", "two checks have the same id".to_owned()));
        }
        self.instance(|_| Health::Critical).check()?;
        Ok(self)
    }

    /// The instance to publish, given the current state of its checks.
    #[must_use]
    pub fn instance(&self, health: impl Fn(&str) -> Health) -> Instance {
        let status = |check: &CheckSpec| super::CheckStatus {
            id: check.id.clone(),
            name: check.public_title(),
            health: health(&check.id),
        };
        let checks: Vec<_> = self.checks.iter().map(status).collect();
        Instance {
            service: self.service.clone(),
            id: self.id.clone(),
            address: self.address,
            port: self.port,
            weight: self.weight,
            health: checks.iter().map(|check| check.health).max().unwrap_or(Health::Passing),
            draining: false,
            external: self.external,
            tags: self.tags.clone(),
            meta: self.meta.clone(),
            checks,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn web(check: CheckSpec) -> Registration {
        let address = "10.42.1.7".parse().unwrap();
        Registration { checks: vec![check], ..Registration::new("web", address, 8080) }
    }

    #[test]
    fn ids_are_made_and_the_worst_check_counts() {
        let tcp = || CheckSpec::new(CheckProbe::Tcp("10.42.1.7:8080".parse().unwrap()));
        let whole = Registration { checks: vec![tcp(), tcp()], ..web(tcp()) }.complete().unwrap();
        assert_eq!([&whole.id, &whole.checks[1].id], ["web", "service:web:2"]);
        let health = |id: &str| if id.ends_with('2') { Health::Warning } else { Health::Passing };
        let instance = whole.instance(health);
        assert_eq!((instance.health, instance.checks[0].name.as_str()), (Health::Warning, "TCP 10.42.1.7:8080"));
        assert_eq!(Registration { checks: vec![], ..whole }.instance(health).health, Health::Passing);
    }

    #[test]
    fn check_that_cannot_be_is_refused_with_its_field() {
        let http = || CheckSpec::new(CheckProbe::Http("http://10.42.1.7:8080/healthz".into()));
        assert!(web(http()).complete().is_ok());
        for (field, wrong) in [
            ("http", CheckSpec { probe: CheckProbe::Http("https://a/".into()), ..http() }),
            ("http", CheckSpec { probe: CheckProbe::Http("http://a b/".into()), ..http() }),
            ("tcp", CheckSpec { probe: CheckProbe::Tcp("10.42.1.7:0".parse().unwrap()), ..http() }),
            ("ttl", CheckSpec { probe: CheckProbe::Ttl(TimeSpan::ZERO), ..http() }),
            ("interval", CheckSpec { interval: TimeSpan::ZERO, ..http() }),
            ("timeout", CheckSpec { timeout: TimeSpan::from_secs(11), ..http() }),
            ("fall", CheckSpec { fall: 0, ..http() }),
            ("deregister_after", CheckSpec { deregister_after: TimeSpan::from_secs(59), ..http() }),
            ("id", CheckSpec { id: "\n".into(), ..http() }),
        ] {
            assert_eq!(web(wrong).complete().unwrap_err().field, field);
        }
        let twin = CheckSpec { id: "a".into(), ..http() };
        let twins = Registration { checks: vec![twin.clone(), twin], ..web(http()) };
        assert_eq!(twins.complete().unwrap_err().field, "check");
    }

    /// A registration with this many tags, pairs of metadata and checks.
    fn with_counts((tags, pairs, checks): (usize, usize, usize)) -> Registration {
        let check = CheckSpec::new(CheckProbe::Ttl(TimeSpan::from_secs(60)));
        Registration {
            tags: (0..tags).map(|n| format!("t{n}")).collect(),
            meta: (0..pairs).map(|n| (format!("k{n}"), "v".to_owned())).collect(),
            checks: vec![check.clone(); checks],
            ..web(check)
        }
    }

    /// An instance with one tag and one check, which take this many bytes.
    fn with_bytes((tag, check): (usize, usize)) -> Instance {
        let mut instance = with_counts((0, 0, 1)).complete().unwrap().instance(|_| Health::Passing);
        instance.tags = vec!["t".repeat(tag)];
        instance.checks[0].name = "n".repeat(check - instance.checks[0].id.len());
        instance
    }

    #[test]
    fn one_tag_pair_or_check_too_many_is_refused() {
        let counts = [(128, 64, 8), (129, 64, 8), (128, 65, 8), (128, 64, 9)];
        assert_eq!(counts.map(|counts| with_counts(counts).complete().is_ok()), [true, false, false, false]);
    }

    #[test]
    fn one_byte_of_text_too_many_is_refused() {
        let outcome = |bytes| with_bytes(bytes).check().map_err(|error| error.field);
        assert_eq!(outcome((8192 - 640, 640)), Ok(()));
        assert_eq!(outcome((8193 - 640, 640)), Err("meta"));
        assert_eq!(outcome((8192 - 641, 641)), Err("checks"));
    }

    #[test]
    fn instance_beyond_32_tags_or_700_bytes_does_not_fit_a_record() {
        let tagged = |tags| with_counts((tags, 0, 0)).instance(|_| Health::Passing);
        assert_eq!([32, 33].map(|tags| tagged(tags).fits_record()), [true, false]);
        assert_eq!([600, 601].map(|tag| with_bytes((tag, 100)).fits_record()), [true, false]);
    }
}
