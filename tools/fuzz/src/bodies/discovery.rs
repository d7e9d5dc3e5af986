//! Bodies over what clients of Consul and Eureka register.

use std::net::IpAddr;

use overlay_services::registrant::{LocalMachine, Registrant};
use overlay_services::{consul, eureka};
use overlay_wire::service::{Registration, SpecError};

const HERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 42, 1, 1));
/// The longest reason of a refusal, in bytes: what was sent is never quoted whole.
const MAX_REFUSAL_BYTES: usize = 1024;

/// A host that knows the names of three letters, and times out on those of four.
struct Host(Vec<String>);

impl LocalMachine for Host {
    fn overlay(&self) -> &[IpAddr] {
        &[HERE]
    }

    fn names(&self) -> &[String] {
        &self.0
    }

    fn has(&self, address: IpAddr) -> bool {
        address == HERE
    }

    fn resolve(&self, name: &str) -> Option<Vec<IpAddr>> {
        let found = <[u8; 3]>::try_from(name.as_bytes()).map(|[a, b, c]| [10, a, b, c].into());
        (name.len() != 4).then(|| found.into_iter().collect())
    }
}

/// Reads as a program of the host, and as a container.
fn as_each(read: impl Fn(Registrant<'_>)) {
    read(Registrant::Host(&Host(vec!["h1".to_owned()])));
    read(Registrant::Container(HERE));
}

/// What is taken is sound, and stays the same when it is looked at again.
fn check(read: Result<Registration, SpecError>) {
    match read {
        Ok(registration) => {
            assert_eq!(registration.clone().complete().as_ref(), Ok(&registration));
            assert!(registration.checks.iter().all(|check| check.check().is_ok()));
        }
        Err(refusal) => assert!(refusal.why.len() <= MAX_REFUSAL_BYTES, "{} bytes of refusal", refusal.why.len()),
    }
}

/// The same bytes as each kind of body, and as a length of time.
pub fn consul(bytes: &[u8]) {
    as_each(|by| {
        check(consul::service(bytes, by));
        if let Ok((_, Some(registration))) = consul::catalog(bytes, by) {
            assert!(registration.external);
        }
        if let Ok((_, spec)) = consul::check(bytes, by) {
            assert!(!spec.id.is_empty() && spec.check().is_ok());
        }
    });
    let _ = (consul::check_update(bytes), consul::catalog_end(bytes));
    let time = consul::duration(&String::from_utf8_lossy(bytes));
    if let Some(span) = time.and_then(consul::span) {
        assert_eq!(span.to_string().parse(), Ok(span));
    }
}

/// A registration; the application's name is the first line.
pub fn eureka(bytes: &[u8]) {
    let line = bytes.iter().position(|byte| *byte == b'\n').unwrap_or(bytes.len());
    let app = String::from_utf8_lossy(&bytes[..line]);
    as_each(|by| check(eureka::registration(&app, bytes.get(line + 1..).unwrap_or_default(), by)));
}
