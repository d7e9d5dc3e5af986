//! An ACME server that behaves as Let's Encrypt's does, fails as a test says, and counts what it issues.
//!
//! It hands back pending orders, and an order becomes invalid with its authorization. It checks no signatures.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Result, bail};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use hyper::header::{LOCATION, RETRY_AFTER};
use hyper::{Request, Response};
use overlay_control::Timestamp;
use parking_lot::Mutex;
use rcgen::{CertificateParams, Issuer, KeyPair, PublicKeyData, SignatureAlgorithm};
use serde_json::{Value, json};
use time::OffsetDateTime;
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::prelude::FromDer as _;

use super::{DAY, unix_s};
use crate::certificates::renewal::RenewalInfo;
use crate::tls::certificate::{PemBundle, pem};

pub(super) const REFUSAL: &str = "the name does not resolve";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Directory,
    Nonce,
    Account,
    NewOrder,
    Authorization,
    Challenge,
    Poll,
    Finalize,
    PollIssued,
    Download,
    Deactivation,
    RenewalInfo,
}

/// A failure of the next request at a step.
#[derive(Debug, Clone)]
pub(super) struct Fault {
    pub(super) step: Step,
    pub(super) takes_effect: bool,
    /// `None` if the response is lost.
    pub(super) status: Option<u16>,
    pub(super) retry_after_s: Option<u64>,
    pub(super) detail: &'static str,
}

impl Fault {
    pub(super) fn refusal(step: Step, status: u16, retry_after_s: u64) -> Self {
        Self { step, takes_effect: false, status: Some(status), retry_after_s: Some(retry_after_s), detail: "too many" }
    }

    pub(super) fn lost_response(step: Step) -> Self {
        Self { step, takes_effect: true, status: None, retry_after_s: None, detail: "" }
    }

    fn response(&self) -> Result<Response<Bytes>> {
        let mut response = match self.status {
            None => bail!("no answer"),
            Some(429) => problem(429, "rateLimited", self.detail),
            Some(status) => Response::builder().status(status).body("<html>".into())?,
        };
        response.headers_mut().extend(self.retry_after_s.map(|seconds| (RETRY_AFTER, seconds.into())));
        Ok(response)
    }
}

/// A name, and the token of its challenge.
pub(super) type Proof = (String, String);

#[derive(Default)]
pub(super) struct AuthorityState {
    /// Whether every validation fails.
    pub(super) refuses: bool,
    pub(super) needs_binding: bool,
    /// The time that a challenge takes.
    pub(super) latency_s: u64,
    /// The time that it takes to issue, which `Retry-After` announces.
    pub(super) processing_s: u64,
    pub(super) hides_processing_time: bool,
    pub(super) clock_behind_s: u64,
    pub(super) renewal_info: Option<RenewalInfo>,
    pub(super) faults: Vec<Fault>,
    /// The records of the DNS challenge.
    pub(super) records: Vec<Proof>,
    /// Whether it refuses orders for wildcards.
    pub(super) refuses_wildcards: bool,
    /// The time for which a challenge is being processed. Its authorization asks for a day's pause meanwhile.
    pub(super) validation_s: u64,
    /// The records that its resolver has seen at each domain, and until when it remembers them.
    cache: BTreeMap<String, (Vec<Proof>, u64)>,
    pub(super) orders: Vec<Order>,
    pub(super) requests: Vec<Step>,
    pub(super) info_requests: usize,
    accounts: usize,
}

#[derive(Default)]
pub(super) struct Order {
    pub(super) name: String,
    pub(super) replaces: Value,
    pub(super) authorization: &'static str,
    account: Value,
    /// The type of the challenge that the client has chosen.
    challenge: Option<String>,
    chain: Option<String>,
    validated_at_s: u64,
    issued_at_s: u64,
}

impl Order {
    fn status(&self) -> &'static str {
        match (self.authorization, &self.chain) {
            ("pending", _) => "pending",
            ("valid", None) => "ready",
            ("valid", Some(_)) if unix_s() < self.issued_at_s => "processing",
            ("valid", Some(_)) => "valid",
            _ => "invalid",
        }
    }
}

/// A request. Its path is `/KIND/ORDER`.
struct Call {
    base: String,
    kind: String,
    order: usize,
    account: Value,
    payload: Value,
}

pub(super) async fn respond(state: &Mutex<AuthorityState>, request: Request<Bytes>) -> Result<Response<Bytes>> {
    let signed: BTreeMap<String, Value> = serde_json::from_slice(request.body()).unwrap_or_default();
    let part = |name| -> Option<Value> { serde_json::from_slice(&decode(signed.get(name)?)).ok() };
    let mut path = request.uri().path().split('/').skip(1);
    let call = Call {
        base: format!("https://{}", request.uri().host().unwrap()),
        kind: path.next().unwrap().to_owned(),
        order: path.next().and_then(|number| number.parse().ok()).unwrap_or_default(),
        account: part("protected").unwrap_or_default()["kid"].clone(),
        payload: part("payload").unwrap_or_default(),
    };

    let step = state.lock().step_of(&call);
    if step == Step::Challenge {
        let latency = Duration::from_secs(state.lock().latency_s);
        tokio::time::sleep(latency).await;
    }

    let mut state = state.lock();
    state.requests.push(step);
    let Some(fault) = state.faults.extract_if(.., |fault| fault.step == step).next() else {
        return Ok(state.handle(step, &call));
    };
    if fault.takes_effect {
        state.handle(step, &call);
    }
    fault.response()
}

impl AuthorityState {
    /// Suggests a renewal window, in seconds from now.
    pub(super) fn suggest(&mut self, window: Range<u64>, retry_after_s: u64) {
        let from_now = |seconds: u64| (unix_s() + seconds).cast_signed();
        let window_s = from_now(window.start)..from_now(window.end);
        self.renewal_info = Some(RenewalInfo { window_s, retry_after: Duration::from_secs(retry_after_s) });
    }

    /// The names of the certificates that it has issued.
    pub(super) fn issued(&self) -> Vec<String> {
        self.orders.iter().filter(|order| order.chain.is_some()).map(|order| order.name.clone()).collect()
    }

    /// Leaves a pending order behind for the first order's account and name.
    pub(super) fn add_pending_order(&mut self) {
        let Order { name, account, .. } = &self.orders[0];
        let pending =
            Order { name: name.clone(), account: account.clone(), authorization: "pending", ..Order::default() };
        self.orders.push(pending);
    }

    fn step_of(&self, call: &Call) -> Step {
        match call.kind.as_str() {
            "directory" => Step::Directory,
            "nonce" => Step::Nonce,
            "account" => Step::Account,
            "new-order" => Step::NewOrder,
            "authorization" if call.payload["status"] == "deactivated" => Step::Deactivation,
            "authorization" => Step::Authorization,
            "http-01" | "dns-01" => Step::Challenge,
            "order" if self.orders[call.order].chain.is_some() => Step::PollIssued,
            "order" => Step::Poll,
            "finalize" => Step::Finalize,
            "certificate" => Step::Download,
            _ => Step::RenewalInfo,
        }
    }

    fn handle(&mut self, step: Step, call: &Call) -> Response<Bytes> {
        let base = &call.base;

        match step {
            Step::Directory => success(json!({
                "newNonce": format!("{base}/nonce"),
                "newAccount": format!("{base}/account"),
                "newOrder": format!("{base}/new-order"),
                "renewalInfo": format!("{base}/renewal"),
            })),
            Step::Nonce => success(""),
            Step::Account if self.needs_binding && call.payload["externalAccountBinding"].is_null() => {
                problem(403, "externalAccountRequired", "bind the account")
            }
            Step::Account => {
                self.accounts += 1;
                located(success("{}"), &format!("{base}/account/{}", self.accounts))
            }
            Step::NewOrder => self.place(call),
            Step::Authorization => self.authorization(call),
            Step::Challenge if self.orders[call.order].challenge.is_some() => problem(400, "malformed", "it has begun"),
            Step::Challenge => {
                self.orders[call.order].challenge = Some(call.kind.clone());
                self.orders[call.order].validated_at_s = unix_s() + self.validation_s;
                success(self.challenge(call, &call.kind))
            }
            Step::Poll | Step::PollIssued => {
                self.validate(call.order);
                self.order(base, call.order)
            }
            Step::Finalize if self.orders[call.order].status() != "ready" => problem(403, "orderNotReady", "not ready"),
            Step::Finalize => self.issue(call),
            Step::Download => success(self.orders[call.order].chain.as_ref().unwrap()),
            Step::Deactivation => {
                self.orders[call.order].authorization = "deactivated";
                self.authorization(call)
            }
            Step::RenewalInfo => self.window(),
        }
    }

    fn place(&mut self, call: &Call) -> Response<Bytes> {
        let name = call.payload["identifiers"][0]["value"].as_str().unwrap().to_owned();
        if self.refuses_wildcards && name.starts_with('*') {
            return problem(400, "rejectedIdentifier", "wildcards are not ours");
        }

        let is_reusable = |order: &Order| {
            order.name == name && order.account == call.account && matches!(order.status(), "pending" | "ready")
        };
        if let Some(number) = self.orders.iter().position(is_reusable) {
            return self.order(&call.base, number);
        }

        let replaces = call.payload["replaces"].clone();
        let account = call.account.clone();
        self.orders.push(Order { name, replaces, account, authorization: "pending", ..Order::default() });
        self.order(&call.base, self.orders.len() - 1)
    }

    fn validate(&mut self, number: usize) {
        let order = &mut self.orders[number];
        let is_proven = match order.challenge.as_deref().filter(|_| order.authorization == "pending") {
            _ if unix_s() < order.validated_at_s => return,
            None => return,
            Some("dns-01") => {
                self.cache.retain(|_, (_, until_s)| unix_s() < *until_s);
                let domain = order.name.trim_start_matches("*.").to_owned();
                let (seen, _) = self.cache.entry(domain).or_insert_with(|| (self.records.clone(), unix_s() + 60));
                seen.contains(&(order.name.clone(), format!("token{number}")))
            }
            Some(_) => !order.name.starts_with('*'),
        };
        order.authorization = if is_proven && !self.refuses { "valid" } else { "invalid" };
    }

    fn issue(&mut self, call: &Call) -> Response<Bytes> {
        let der = decode(&call.payload["csr"]);
        let (_, request) = X509CertificationRequest::from_der(&der).unwrap();
        let key = PublicKey(request.certification_request_info.subject_pki.subject_public_key.data.to_vec());

        let order = &mut self.orders[call.order];
        let now = unix_s() - self.clock_behind_s;
        let mut params = params(&order.name, now..now + 90 * DAY);
        params.use_authority_key_identifier_extension = true;

        let issuer = Issuer::new(CertificateParams::default(), KeyPair::generate().unwrap());
        order.chain = Some(pem("CERTIFICATE", params.signed_by(&key, &issuer).unwrap().der()));
        order.issued_at_s = unix_s() + self.processing_s;
        self.order(&call.base, call.order)
    }

    fn order(&self, base: &str, number: usize) -> Response<Bytes> {
        let order = &self.orders[number];
        let mut response = success(json!({
            "status": order.status(),
            "replaces": order.replaces,
            "authorizations": [format!("{base}/authorization/{number}")],
            "finalize": format!("{base}/finalize/{number}"),
            "certificate": (order.status() == "valid").then(|| format!("{base}/certificate/{number}")),
        }));

        if order.status() == "processing" && !self.hides_processing_time {
            response.headers_mut().insert(RETRY_AFTER, (order.issued_at_s - unix_s()).into());
        }
        located(response, &format!("{base}/order/{number}"))
    }

    fn authorization(&self, call: &Call) -> Response<Bytes> {
        let order = &self.orders[call.order];
        let mut response = success(json!({
            "identifier": { "type": "dns", "value": order.name.trim_start_matches("*.") },
            "status": order.authorization,
            "challenges": [self.challenge(call, "http-01"), self.challenge(call, "dns-01")],
        }));
        if unix_s() < order.validated_at_s {
            response.headers_mut().insert(RETRY_AFTER, DAY.into());
        }
        response
    }

    fn challenge(&self, call: &Call, kind: &str) -> Value {
        let order = &self.orders[call.order];
        json!({
            "type": kind,
            "url": format!("{}/{kind}/{}", call.base, call.order),
            "token": if kind == "dns-01" { format!("token{}", call.order) } else { "token".to_owned() },
            "status": if order.challenge.is_some() { "processing" } else { "pending" },
            "error": (order.authorization == "invalid").then(|| problem_document("dns", REFUSAL)),
        })
    }

    fn window(&mut self) -> Response<Bytes> {
        self.info_requests += 1;
        let Some(RenewalInfo { window_s, retry_after }) = &self.renewal_info else {
            return problem(404, "malformed", "it has no renewal information");
        };

        let time = |seconds: i64| Timestamp::from_unix_ms(seconds.cast_unsigned() * 1000).to_string();
        let window = json!({ "start": time(window_s.start), "end": time(window_s.end) });
        let mut response = success(json!({ "suggestedWindow": window }));
        response.headers_mut().insert(RETRY_AFTER, retry_after.as_secs().into());
        response
    }
}

fn decode(text: &Value) -> Vec<u8> {
    URL_SAFE_NO_PAD.decode(text.as_str().unwrap()).unwrap()
}

fn success(body: impl ToString) -> Response<Bytes> {
    Response::builder().header("replay-nonce", "nonce").body(body.to_string().into()).unwrap()
}

fn located(mut response: Response<Bytes>, url: &str) -> Response<Bytes> {
    response.headers_mut().insert(LOCATION, url.parse().unwrap());
    response
}

fn problem(status: u16, kind: &str, detail: &str) -> Response<Bytes> {
    Response::builder().status(status).body(problem_document(kind, detail).to_string().into()).unwrap()
}

fn problem_document(kind: &str, detail: &str) -> Value {
    json!({ "type": format!("urn:ietf:params:acme:error:{kind}"), "detail": detail })
}

struct PublicKey(Vec<u8>);

impl PublicKeyData for PublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        // An uncompressed point has a tag and two coordinates.
        if self.0.len() == 1 + 2 * 32 { &rcgen::PKCS_ECDSA_P256_SHA256 } else { &rcgen::PKCS_ECDSA_P384_SHA384 }
    }
}

fn params(name: &str, validity: Range<u64>) -> CertificateParams {
    let mut params = CertificateParams::new([name.to_owned()]).unwrap();
    params.not_before = OffsetDateTime::UNIX_EPOCH + Duration::from_secs(validity.start);
    params.not_after = OffsetDateTime::UNIX_EPOCH + Duration::from_secs(validity.end);
    params
}

/// A certificate that is valid between two Unix times.
pub(super) fn self_signed(name: &str, validity: Range<u64>) -> PemBundle {
    let key = KeyPair::generate().unwrap();
    PemBundle::generated(name, &params(name, validity).self_signed(&key).unwrap(), &key)
}
