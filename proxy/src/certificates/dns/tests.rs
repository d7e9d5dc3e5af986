//! The solver against servers in memory, under paused time.

mod apis;
mod servers;

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;

use domain::base::iana::Rtype;
use hyper::StatusCode;
use overlay_routes::proxy::ResolverAddress;
use parking_lot::Mutex;
use serde_json::json;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::timeout;

use self::servers::{PRIMARY, RESOLVER, SECONDARY, World};
use super::*;
use crate::socket::memory;

const CLOUDFLARE: &str =
    "CLOUDFLARE_BASE_URL=http://192.0.2.80/client/v4\nCF_DNS_API_TOKEN=s3cret-records\nCF_ZONE_API_TOKEN=s3cret-zones";
const GLOBAL_KEY: &str =
    "CLOUDFLARE_BASE_URL=http://192.0.2.80/client/v4\nCF_API_EMAIL=me@example.test\nCF_API_KEY=s3cret-global";
const RFC2136: &str = "RFC2136_NAMESERVER=192.0.2.1\nRFC2136_TSIG_KEY=acme.\nRFC2136_TSIG_SECRET=c2VjcmV0";
const WEBHOOK: &str = "HTTPREQ_ENDPOINT=http://192.0.2.80/hook/?a=b\nHTTPREQ_USERNAME=me\nHTTPREQ_PASSWORD=s3cret";
const PROVIDERS: [&str; 4] = [CLOUDFLARE, GLOBAL_KEY, RFC2136, WEBHOOK];

const NAME: &str = "_acme-challenge.apps.example.test";
const MINUTE: Duration = Duration::from_secs(60);

struct Host {
    world: Arc<Mutex<World>>,
    settings: AcmeSettings,
    directory: TempDir,
    solver: Arc<DnsSolver>,
    status: Arc<SharedStatus>,
    process: JoinSet<()>,
}

impl Host {
    fn new(credentials: &str) -> Self {
        memory::enable();
        let world = Arc::default();
        servers::start(&world);
        apis::start(&world);

        let directory = tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir().unwrap();
        fs::write(directory.path().join("acme.env"), credentials).unwrap();
        Self::start(world, directory)
    }

    fn start(world: Arc<Mutex<World>>, directory: TempDir) -> Self {
        static FETCHER: HttpFetcher = HttpFetcher(None);
        // The first is down.
        let resolvers = ["192.0.2.54:53", RESOLVER].map(|address| ResolverAddress(address.parse().unwrap())).into();
        let settings = AcmeSettings { challenge: AcmeChallenge::Dns, resolvers, ..AcmeSettings::default() };
        let solver =
            Arc::new(DnsSolver::open(directory.path(), &StateDirectory::new(directory.path().into()), &FETCHER));
        let mut host = Self { world, settings, directory, solver, status: Arc::default(), process: JoinSet::new() };

        let mut tables = ActiveTables::default();
        tables.settings.acme = Some(host.settings.clone());
        let solver = Arc::clone(&host.solver);
        let status = Arc::clone(&host.status);
        host.process.spawn(async move { solver.run(&ArcSwap::from_pointee(tables), &status).await });
        host
    }

    fn crash(self) -> Self {
        Self::start(self.world, self.directory)
    }

    async fn write(&self, credentials: &str) {
        fs::write(self.directory.path().join("acme.env"), credentials).unwrap();
        sleep(4 * TICK).await;
    }

    async fn present(&self) -> Result<PublishedRecord<TxtRecordGuard>, DnsError> {
        self.solver.present(&self.settings, "*.apps.example.test", "token.account").await
    }

    fn names(&self) -> Vec<String> {
        self.world.lock().texts.iter().map(|text| text.name.clone()).collect()
    }

    fn problems(&self) -> String {
        self.status.repeat();
        self.status.take().unwrap().1.iter().map(|problem| format!("{problem:?}")).collect()
    }

    async fn assert_clean_after(&self, wait: Duration) {
        sleep(wait).await;
        assert_eq!(self.names(), [""; 0]);
        assert_eq!(self.problems(), "");
        assert_eq!(fs::read_dir(self.directory.path().join("dns-records")).unwrap().count(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn each_provider_adds_and_removes_only_its_own_value() {
    for credentials in PROVIDERS {
        let host = Host::new(credentials);
        host.world.lock().add(NAME, "of-traefik");

        let wildcard = host.present().await.unwrap();
        let _apex = host.solver.present(&host.settings, "apps.example.test", "abc").await.unwrap();
        sleep(MINUTE).await;
        assert_eq!(host.names(), [NAME; 3]);

        drop(wildcard);
        sleep(2 * TICK).await;
        let world = host.world.lock();
        let values: Vec<&str> = world.texts.iter().map(|text| text.value.as_str()).collect();
        assert_eq!(values, ["of-traefik", "ungWv48Bz-pBQUDeXa4iI7ADYaOWF3qctBD_YfIAFa0"]);
        assert!(!world.resolver_queries.iter().any(|name| name == NAME));
    }
}

#[tokio::test(start_paused = true)]
async fn raw_webhook_gets_the_challenge() {
    let mut host = Host::new(&format!("{WEBHOOK}\nHTTPREQ_MODE=RAW"));
    host.settings.dns_delay = Some(TimeSpan::ZERO);
    host.present().await.unwrap();
    host.assert_clean_after(2 * TICK).await;

    let body = json!({ "domain": "apps.example.test", "token": "token", "keyAuth": "token.account" });
    let expected = ["/hook/present?a=b", "/hook/cleanup?a=b"].map(|url| (url.to_owned(), body.clone()));
    assert_eq!(host.world.lock().webhook_calls, expected);
}

#[tokio::test(start_paused = true)]
async fn cnames_are_followed_into_another_zone_but_not_in_a_loop() {
    for credentials in PROVIDERS {
        let host = Host::new(credentials);
        host.world.lock().cnames = vec![(NAME, "a.example.test"), ("a.example.test", "b.other.test")];
        host.present().await.unwrap();
        assert_eq!(host.names(), ["b.other.test"]);
        host.assert_clean_after(2 * TICK).await;

        host.world.lock().cnames.push(("b.other.test", NAME));
        assert!(matches!(host.present().await, Err(DnsError::CnameLoop(_))));
    }
}

#[tokio::test(start_paused = true)]
async fn cname_to_a_foreign_zone_is_overridden_only_if_it_is_a_wildcard() {
    for credentials in [CLOUDFLARE, RFC2136] {
        let host = Host::new(credentials);
        host.world.lock().cnames = vec![(NAME, "home.dynamic.test")];
        assert!(matches!(host.present().await, Err(DnsError::NoZone(name)) if name == "home.dynamic.test"));

        host.world.lock().cnames = vec![("*.example.test", "home.dynamic.test")];
        host.present().await.unwrap();
        assert_eq!(host.names(), [NAME]);
        host.assert_clean_after(MINUTE).await;
    }
}

#[tokio::test(start_paused = true)]
async fn slow_server_is_awaited_until_the_timeout() {
    let mut host = Host::new(RFC2136);
    host.world.lock().secondary_lag = 3 * MINUTE;
    assert!(matches!(host.present().await, Err(DnsError::NotVisible { servers, .. }) if servers == "ns2.test"));
    host.assert_clean_after(2 * TICK).await;

    host.settings.dns_timeout = Some(TimeSpan::from_secs(600));
    let started = Instant::now();
    host.present().await.unwrap();
    assert!((180..195).contains(&started.elapsed().as_secs()));
}

#[tokio::test(start_paused = true)]
async fn dead_server_delays_the_challenge_but_does_not_stop_it() {
    let host = Host::new(RFC2136);
    memory::silence(SECONDARY.parse().unwrap());

    let started = Instant::now();
    host.present().await.unwrap();
    assert!((30..45).contains(&started.elapsed().as_secs()));
}

#[tokio::test(start_paused = true)]
async fn zone_that_the_resolver_hides_is_found_by_referral() {
    let host = Host::new(CLOUDFLARE);
    host.world.lock().is_split = true;
    host.present().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn intercepted_port_53_is_explained_and_the_advice_works() {
    let mut host = Host::new(CLOUDFLARE);
    host.world.lock().cnames = vec![(NAME, "b.other.test")];
    for server in [PRIMARY, SECONDARY] {
        memory::alias(server.parse().unwrap(), RESOLVER.parse().unwrap());
    }
    assert!(host.present().await.unwrap_err().advice().contains("acme.dns_delay"));

    host.settings.dns_delay = Some(TimeSpan::from_secs(90));
    let started = Instant::now();
    host.present().await.unwrap();
    assert_eq!(started.elapsed().as_secs(), 90);
    assert_eq!(host.names(), ["b.other.test"]);
}

#[tokio::test(start_paused = true)]
async fn wrong_credentials_are_not_shown_and_can_be_mended() {
    for (credentials, wrong, cause) in [
        (CLOUDFLARE, "CF_DNS_API_TOKEN=s3cret-wrong", "Authentication error: Bearer [hidden] (10000)"),
        (RFC2136, "RFC2136_TSIG_KEY=s3cret", "BADKEY"),
        (WEBHOOK, "HTTPREQ_PASSWORD=s3cret-wrong", "401"),
        (WEBHOOK, "HTTPREQ_ENDPOINT=http://192.0.2.81/s3cret", "connection refused"),
    ] {
        let host = Host::new(&format!("{credentials}\n{wrong}"));
        let error = host.present().await.unwrap_err();
        sleep(MINUTE).await;
        let shown = format!("{error} {error:?} {}", host.problems());
        assert!(shown.contains(cause), "{shown}");
        assert!(["s3cret", "Basic", "192.0.2"].iter().all(|secret| !shown.contains(secret)), "{shown}");

        host.write(credentials).await;
        host.assert_clean_after(TICK).await;
        host.present().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn host_orders_only_while_it_has_a_provider() {
    let host = Host::new(CLOUDFLARE);
    assert!(host.solver.can_order(&host.settings));

    host.write("").await;
    assert!(!host.solver.can_order(&host.settings) && host.solver.can_order(&AcmeSettings::default()));
    assert!(host.problems().contains("cannot order certificates by DNS"));
}

#[tokio::test(start_paused = true)]
async fn unsigned_success_is_not_believed() {
    let host = Host::new(RFC2136);
    host.world.lock().omits_signatures = true;
    assert!(matches!(host.present().await, Err(DnsError::BadSignature(_))));
}

#[tokio::test(start_paused = true)]
async fn record_whose_response_is_lost_goes_after_a_cancellation_or_a_crash() {
    for ending in [std::convert::identity, Host::crash] {
        let host = Host::new(CLOUDFLARE);
        host.world.lock().loses_responses = true;
        timeout(5 * TICK, host.present()).await.unwrap_err();
        assert_eq!(host.names(), [NAME]);

        ending(host).assert_clean_after(MINUTE).await;
    }
}

#[tokio::test(start_paused = true)]
async fn resumed_order_keeps_its_record_from_the_sweep() {
    for credentials in PROVIDERS {
        let host = Host::new(credentials);
        let _before = host.present().await.unwrap();

        let host = host.crash();
        let resumed = host.present().await.unwrap();
        sleep(MINUTE).await;
        assert_eq!(host.names(), [NAME]);

        drop(resumed);
        host.assert_clean_after(2 * TICK).await;
    }
}

#[tokio::test(start_paused = true)]
async fn failed_removal_is_shown_and_repeated() {
    let host = Host::new(CLOUDFLARE);
    host.present().await.unwrap();
    host.world.lock().http_failure = Some(StatusCode::SERVICE_UNAVAILABLE);
    sleep(MINUTE).await;
    assert!(host.problems().contains(NAME));

    host.world.lock().http_failure = None;
    host.assert_clean_after(2 * MINUTE).await;
}

#[tokio::test(start_paused = true)]
async fn nothing_is_created_without_the_journal() {
    let host = Host::new(RFC2136);
    fs::write(host.directory.path().join("dns-records"), "").unwrap();

    assert!(matches!(host.present().await, Err(DnsError::Journal(_))));
    assert_eq!(host.names(), [""; 0]);
}

#[tokio::test]
async fn forged_datagram_is_ignored_and_a_truncated_one_leads_to_tcp() {
    let (tcp, udp) = loop {
        let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
        if let Ok(udp) = UdpSocket::bind(tcp.local_addr().unwrap()).await {
            break (tcp, udp);
        }
    };
    let address = tcp.local_addr().unwrap();
    let query = message::query_builder(&message::parse_name(NAME).unwrap(), Rtype::TXT).into_message();

    let mut responses = [(); 3].map(|()| query.clone());
    responses.iter_mut().for_each(|response| response.header_mut().set_qr(true));
    let [mut forged, mut truncated, mut whole] = responses;
    forged.header_mut().set_id(!query.header().id());
    truncated.header_mut().set_tc(true);
    whole.header_mut().set_aa(true);

    tokio::spawn(async move {
        let (_, client) = udp.recv_from(&mut [0; 512]).await.unwrap();
        for datagram in [b"?", forged.as_slice(), truncated.as_slice()] {
            udp.send_to(datagram, client).await.unwrap();
        }

        let (mut stream, _) = tcp.accept().await.unwrap();
        stream.write_u16(whole.as_slice().len() as u16).await.unwrap();
        stream.write_all(whole.as_slice()).await.unwrap();
        let _ = stream.read_to_end(&mut Vec::new()).await;
    });
    assert!(exchange::exchange(address, &query).await.unwrap().0.header().aa());
}

#[tokio::test(start_paused = true)]
async fn cloudflare_is_asked_for_a_zone_once_and_left_alone_after_429() {
    let host = Host::new(CLOUDFLARE);
    sleep(TICK).await;
    host.present().await.unwrap();
    host.assert_clean_after(2 * TICK).await;

    host.world.lock().api_calls.clear();
    host.world.lock().http_failure = Some(StatusCode::TOO_MANY_REQUESTS);
    host.present().await.unwrap_err();
    host.world.lock().http_failure = None;

    sleep(4 * MINUTE).await;
    host.present().await.unwrap_err();
    assert_eq!(host.world.lock().api_calls, ["/client/v4/zones/example.test/dns_records"]);
    sleep(MINUTE).await;
    host.present().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn global_key_serves_if_the_token_beside_it_is_refused() {
    let host = Host::new(&format!("{GLOBAL_KEY}\nCF_DNS_API_TOKEN=s3cret-wrong"));
    host.present().await.unwrap();
    host.assert_clean_after(2 * TICK).await;
}
