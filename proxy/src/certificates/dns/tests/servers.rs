//! The DNS in memory: a resolver, the servers of `test`, and two for both `example.test` and `other.test`.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use domain::base::iana::{Class, Opcode, Rcode, Rtype};
use domain::base::message_builder::AdditionalBuilder;
use domain::base::{MessageBuilder, ToName as _, Ttl};
use domain::rdata::tsig::Time48;
use domain::rdata::{A, Aaaa, Cname, Ns, Soa, Txt};
use domain::tsig::{Algorithm, Key, ServerTransaction};
use hyper::StatusCode;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::Instant;

use crate::certificates::dns::message::{DnsMessage, DomainName, parse_name};
use crate::socket::memory;

pub(super) const RESOLVER: &str = "192.0.2.53:53";
pub(super) const PRIMARY: &str = "192.0.2.1:53";
pub(super) const SECONDARY: &str = "192.0.2.2:53";
pub(super) const ZONES: [&str; 2] = ["example.test", "other.test"];
const PARENT: &str = "192.0.2.3:53";
/// Every server has this address too, and it never answers.
const SILENT: &str = "2001:db8::1";

/// The state of all servers, and the ways in which they misbehave.
#[derive(Default)]
pub(super) struct World {
    pub(super) texts: Vec<Text>,
    pub(super) cnames: Vec<(&'static str, &'static str)>,
    pub(super) secondary_lag: Duration,
    /// Whether the resolver answers for the zones itself, and knows no servers for them.
    pub(super) is_split: bool,
    pub(super) omits_signatures: bool,
    /// The status of all HTTP responses.
    /// The paths that Cloudflare was asked for.
    pub(super) api_calls: Vec<String>,
    pub(super) http_failure: Option<StatusCode>,
    /// Whether HTTP requests take effect without a response.
    pub(super) loses_responses: bool,
    pub(super) resolver_queries: Vec<String>,
    pub(super) webhook_calls: Vec<(String, Value)>,
}

pub(super) struct Text {
    pub(super) name: String,
    pub(super) value: String,
    created: Instant,
}

pub(super) fn start(world: &Arc<Mutex<World>>) {
    memory::silence(SocketAddr::new(SILENT.parse().unwrap(), 53));

    for server in [RESOLVER, PRIMARY, SECONDARY, PARENT] {
        let mut listener = memory::listen(server.parse().unwrap());
        let world = Arc::clone(world);
        tokio::spawn(async move {
            while let Some(mut pipe) = listener.recv().await {
                let Ok(length) = pipe.read_u16().await else { continue };
                let mut bytes = vec![0; length.into()];
                pipe.read_exact(&mut bytes).await.unwrap();

                let response = world.lock().respond(server, DnsMessage::from_octets(bytes).unwrap());
                let _ = pipe.write_all(&[&(response.len() as u16).to_be_bytes(), &response[..]].concat()).await;
            }
        });
    }
}

impl World {
    pub(super) fn add(&mut self, name: &str, value: &str) {
        self.remove(name, value);
        self.texts.push(Text { name: name.to_owned(), value: value.to_owned(), created: Instant::now() });
    }

    pub(super) fn remove(&mut self, name: &str, value: &str) {
        self.texts.retain(|text| text.name != name || text.value != value);
    }

    fn respond(&mut self, server: &str, mut request: DnsMessage) -> Vec<u8> {
        let key = Key::new(Algorithm::Sha1, b"secret", "acme".parse().unwrap(), None, None).unwrap();
        let transaction = match ServerTransaction::request(&&key, &mut request, Time48::now()) {
            Ok(transaction) => transaction,
            Err(error) => return error.build_message(&request, MessageBuilder::new_vec()).unwrap().finish(),
        };

        let mut response = if request.header().opcode() == Opcode::UPDATE {
            assert!(transaction.is_some());
            self.update(&request)
        } else {
            self.answer(server, &request)
        };
        if let Some(transaction) = transaction.filter(|_| !self.omits_signatures) {
            transaction.answer(&mut response, Time48::now()).unwrap();
        }
        response.finish()
    }

    fn update(&mut self, request: &DnsMessage) -> AdditionalBuilder<Vec<u8>> {
        for record in request.authority().unwrap().limit_to::<Txt<_>>().flatten() {
            let name = record.owner().to_string();
            assert_eq!(zone_of(&name).unwrap(), request.sole_question().unwrap().qname().to_string());

            let value = String::from_utf8(record.data().text()).unwrap();
            if record.class() == Class::NONE { self.remove(&name, &value) } else { self.add(&name, &value) }
        }
        MessageBuilder::new_vec().start_answer(request, Rcode::NOERROR).unwrap().additional()
    }

    fn answer(&mut self, server: &str, request: &DnsMessage) -> AdditionalBuilder<Vec<u8>> {
        let question = request.sole_question().unwrap();
        let owner = question.qname().to_vec();
        let asked = owner.to_string();
        let zone = zone_of(&asked);
        if server == RESOLVER {
            self.resolver_queries.push(asked.clone());
        }

        let mut answer = MessageBuilder::new_vec().start_answer(request, Rcode::NOERROR).unwrap();
        answer.header_mut().set_aa(server != RESOLVER && (server == PARENT) == zone.is_none());
        let servers_of = |zone| ["ns1.test", "ns2.test"].map(|host| (name(zone), 60, Ns::new(name(host))));

        if server == PARENT {
            let mut referral = answer.authority();
            zone.into_iter().flat_map(servers_of).for_each(|record| referral.push(record).unwrap());
            return referral.additional();
        }
        if let Some(target) = self.cname(&asked) {
            answer.push((&owner, 60, Cname::new(name(target)))).unwrap();
            return answer.additional();
        }

        match (question.qtype(), zone) {
            (Rtype::NS, None) if asked == "test" => answer.push((&owner, 60, Ns::new(name("ns3.test")))).unwrap(),
            (Rtype::NS, Some(zone)) if zone == asked && !self.is_split => {
                servers_of(zone).into_iter().for_each(|record| answer.push(record).unwrap());
            }
            (Rtype::A, _) => {
                answer.push((&owner, 60, A::from_octets(192, 0, 2, asked[2..3].parse().unwrap()))).unwrap()
            }
            (Rtype::AAAA, _) => answer.push((&owner, 60, Aaaa::new(SILENT.parse().unwrap()))).unwrap(),
            (Rtype::SOA, Some(zone)) => {
                let soa = Soa::new(name(zone), name(zone), 1.into(), Ttl::HOUR, Ttl::HOUR, Ttl::HOUR, Ttl::HOUR);
                answer.push((name(zone), 60, soa)).unwrap();
            }
            (Rtype::TXT, _) => {
                let lag = if server == SECONDARY { self.secondary_lag } else { Duration::ZERO };
                for text in self.texts.iter().filter(|text| text.name == asked && text.created.elapsed() >= lag) {
                    answer
                        .push((&owner, 60, Txt::<Vec<u8>>::build_from_slice(text.value.as_bytes()).unwrap()))
                        .unwrap();
                }
            }
            _ => {}
        }
        answer.additional()
    }

    fn cname(&self, asked: &str) -> Option<&str> {
        let exists = self.texts.iter().any(|text| text.name == asked);
        let covers = |owner: &str| !exists && owner.strip_prefix('*').is_some_and(|suffix| asked.ends_with(suffix));
        self.cnames.iter().find(|(owner, _)| *owner == asked || covers(owner)).map(|(_, target)| *target)
    }
}

fn name(text: &str) -> DomainName {
    parse_name(text).unwrap()
}

fn zone_of(name: &str) -> Option<&'static str> {
    ZONES.into_iter().find(|zone| name.ends_with(zone))
}
