//! Changes a record through version 4 of Cloudflare's API.
//!
//! A record is found by its name and value, because a crash can lose the response that has its id.

use std::collections::BTreeMap;
use std::time::Duration;

use hyper::header::RETRY_AFTER;
use hyper::{HeaderMap, Method, StatusCode, Uri};
use overlay_routes::printable::steers_terminal;
use parking_lot::Mutex;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::error::DnsError;
use super::http::HttpClient;
use super::message::{ancestors, parse_name};
use super::record::{ChallengeRecord, RecordChange};
use crate::certificates::credentials::{Cloudflare, CloudflareLogin};

/// More values than fit a DNS response, so one page has them all.
const RECORDS_PER_PAGE: usize = 5000;
const MAX_ERROR_CHARS: usize = 300;

/// The pause after status 429, if it names none, and the longest. Cloudflare blocks an account for five minutes.
const PAUSE_S: u64 = 300;
const MAX_PAUSE_S: u64 = 3600;
const MAX_ZONES: usize = 4096;

/// Cached state that saves requests. It lasts as long as the credentials.
#[derive(Default)]
pub(super) struct CloudflareCache {
    /// The ids of zones, by the name of a record.
    zones: BTreeMap<String, String>,
    paused_until: Option<Instant>,
}

pub(super) async fn apply(
    settings: &Cloudflare,
    client: &HttpClient<'_>,
    cache: &Mutex<CloudflareCache>,
    change: RecordChange,
    record: &ChallengeRecord,
    ttl_s: u32,
) -> Result<(), DnsError> {
    let mut first_refusal = None;
    for login in &settings.logins {
        let api = CloudflareApi { base_url: &settings.base_url, login, client, cache };
        match api.apply(change, record, ttl_s).await {
            Err(error) if is_refusal(&error) => {
                cache.lock().zones.remove(&record.name);
                first_refusal.get_or_insert(error);
            }
            result => return result,
        }
    }
    first_refusal.map_or(Ok(()), Err)
}

/// Whether another login, or another zone, may succeed.
fn is_refusal(error: &DnsError) -> bool {
    match error {
        DnsError::Cloudflare { status, .. } => status.is_client_error() && *status != StatusCode::TOO_MANY_REQUESTS,
        error => matches!(error, DnsError::NoZone(_)),
    }
}

struct CloudflareApi<'a> {
    base_url: &'a Uri,
    login: &'a CloudflareLogin,
    client: &'a HttpClient<'a>,
    cache: &'a Mutex<CloudflareCache>,
}

#[derive(Deserialize)]
struct CloudflareResponse<T> {
    result: Option<T>,
    errors: Option<Vec<CloudflareError>>,
}

#[derive(Deserialize)]
struct CloudflareError {
    code: u64,
    message: String,
}

#[derive(Deserialize)]
struct ListedZone {
    id: String,
    status: Option<String>,
}

#[derive(Deserialize)]
struct ListedRecord {
    id: String,
    content: String,
}

impl CloudflareApi<'_> {
    async fn apply(&self, change: RecordChange, record: &ChallengeRecord, ttl_s: u32) -> Result<(), DnsError> {
        let login = &self.login.records;
        let path = format!("zones/{}/dns_records", encode(&self.zone_id(&record.name).await?));
        let value = record.value();

        let search = format!("{path}?type=TXT&name={}&per_page={RECORDS_PER_PAGE}", encode(&record.name));
        let mut existing: Vec<ListedRecord> = self.call(Method::GET, &search, login, None).await?;
        existing.retain(|listed| listed.content.trim_matches('"') == value);

        match change {
            RecordChange::Add if existing.is_empty() => {
                let body =
                    json!({ "type": "TXT", "name": record.name, "content": format!("\"{value}\""), "ttl": ttl_s });
                self.call::<IgnoredAny>(Method::POST, &path, login, Some(body)).await?;
            }
            RecordChange::Add => {}
            RecordChange::Remove => {
                for listed in existing {
                    self.call::<IgnoredAny>(Method::DELETE, &format!("{path}/{}", encode(&listed.id)), login, None)
                        .await?;
                }
            }
        }
        Ok(())
    }

    async fn zone_id(&self, name: &str) -> Result<String, DnsError> {
        if let Some(id) = self.cache.lock().zones.get(name) {
            return Ok(id.clone());
        }

        let id = self.find_zone(name).await?;
        let zones = &mut self.cache.lock().zones;
        if zones.len() >= MAX_ZONES {
            zones.clear();
        }
        zones.insert(name.to_owned(), id.clone());
        Ok(id)
    }

    /// Finds the closest zone in the account. That does not depend on the local view of the DNS.
    async fn find_zone(&self, name: &str) -> Result<String, DnsError> {
        let mut candidates: Vec<String> = ancestors(&parse_name(name)?).iter().map(ToString::to_string).collect();
        candidates.retain(|candidate| candidate.contains('.') && !candidate.starts_with('_'));

        let mut refusal = None;
        for candidate in candidates {
            let search = format!("zones?name={}", encode(&candidate));
            let mut zones: Vec<ListedZone> = match self.call(Method::GET, &search, &self.login.zones, None).await {
                // A token for one zone may be refused for other names.
                Err(error @ DnsError::Cloudflare { status: StatusCode::FORBIDDEN, .. }) => {
                    refusal = Some(error);
                    continue;
                }
                zones => zones?,
            };

            // A domain that has moved between accounts is listed in both.
            zones.sort_by_key(|zone| zone.status.as_deref() != Some("active"));
            if let Some(zone) = zones.into_iter().next() {
                return Ok(zone.id);
            }
        }
        Err(refusal.unwrap_or_else(|| DnsError::NoZone(name.to_owned())))
    }

    async fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        login: &HeaderMap,
        body: Option<Value>,
    ) -> Result<T, DnsError> {
        if self.cache.lock().paused_until.is_some_and(|until| Instant::now() < until) {
            let errors = "its rate limit has not reset yet".to_owned();
            return Err(DnsError::Cloudflare { status: StatusCode::TOO_MANY_REQUESTS, errors });
        }

        let response = self.client.send(method, self.base_url, path, login, body).await?;
        let status = response.status();
        if status == StatusCode::TOO_MANY_REQUESTS {
            let asked_s = response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
            let pause = Duration::from_secs(asked_s.unwrap_or(PAUSE_S).min(MAX_PAUSE_S));
            self.cache.lock().paused_until = Some(Instant::now() + pause);
        }

        let errors = match serde_json::from_slice(response.body()) {
            Ok(CloudflareResponse { errors: Some(errors), .. }) if !errors.is_empty() => self.describe(&errors),
            Ok(CloudflareResponse { result: Some(result), .. }) if status.is_success() => return Ok(result),
            _ => "the body is not in the API's format".to_owned(),
        };
        Err(DnsError::Cloudflare { status, errors })
    }

    fn describe(&self, errors: &[CloudflareError]) -> String {
        let errors: Vec<String> = errors.iter().map(|error| format!("{} ({})", error.message, error.code)).collect();
        let text: String = errors.join("; ").replace(steers_terminal, " ").chars().take(MAX_ERROR_CHARS).collect();
        self.client.credentials.redact(&text)
    }
}

fn encode(text: &str) -> String {
    form_urlencoded::byte_serialize(text.as_bytes()).collect()
}
