//! Changes a record through version 4 of Cloudflare's API.
//!
//! A record is found by its name and value, because a crash can lose the response that has its id.

use hyper::{HeaderMap, Method, StatusCode};
use overlay_routes::printable::steers_terminal;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Value, json};

use super::error::DnsError;
use super::http::HttpClient;
use super::message::{ancestors, parse_name};
use super::record::{Change, Record};
use crate::certificates::credentials::Cloudflare;

/// More values than fit a DNS response, so one page has them all.
const RECORDS_PER_PAGE: usize = 5000;
const MAX_ERROR_CHARS: usize = 300;

pub(super) async fn apply(
    settings: &Cloudflare,
    client: &HttpClient<'_>,
    change: Change,
    record: &Record,
    ttl_s: u32,
) -> Result<(), DnsError> {
    let api = CloudflareApi { settings, client };
    let login = &settings.record_login;
    let path = format!("zones/{}/dns_records", encode(&api.zone_id(&record.name).await?));
    let value = record.value();

    let search = format!("{path}?type=TXT&name={}&per_page={RECORDS_PER_PAGE}", encode(&record.name));
    let mut existing: Vec<ListedRecord> = api.call(Method::GET, &search, login, None).await?;
    existing.retain(|listed| listed.content.trim_matches('"') == value);

    match change {
        Change::Add if existing.is_empty() => {
            let body = json!({ "type": "TXT", "name": record.name, "content": format!("\"{value}\""), "ttl": ttl_s });
            api.call::<IgnoredAny>(Method::POST, &path, login, Some(body)).await?;
        }
        Change::Add => {}
        Change::Remove => {
            for listed in existing {
                api.call::<IgnoredAny>(Method::DELETE, &format!("{path}/{}", encode(&listed.id)), login, None).await?;
            }
        }
    }
    Ok(())
}

struct CloudflareApi<'a> {
    settings: &'a Cloudflare,
    client: &'a HttpClient<'a>,
}

#[derive(Deserialize)]
struct Envelope<T> {
    result: Option<T>,
    errors: Option<Vec<ApiError>>,
}

#[derive(Deserialize)]
struct ApiError {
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
    /// Finds the closest zone in the account. That does not depend on the local view of the DNS.
    async fn zone_id(&self, name: &str) -> Result<String, DnsError> {
        let mut candidates: Vec<String> = ancestors(&parse_name(name)?).iter().map(ToString::to_string).collect();
        candidates.retain(|candidate| candidate.contains('.') && !candidate.starts_with('_'));

        let mut refusal = None;
        for candidate in candidates {
            let search = format!("zones?name={}", encode(&candidate));
            let mut zones: Vec<ListedZone> =
                match self.call(Method::GET, &search, &self.settings.zone_login, None).await {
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
        let response = self.client.send(method, &self.settings.base_url, path, login, body).await?;
        let status = response.status();

        let errors = match serde_json::from_slice(response.body()) {
            Ok(Envelope { errors: Some(errors), .. }) if !errors.is_empty() => self.describe(&errors),
            Ok(Envelope { result: Some(result), .. }) if status.is_success() => return Ok(result),
            _ => "the body is not in the API's format".to_owned(),
        };
        Err(DnsError::Cloudflare { status, errors })
    }

    fn describe(&self, errors: &[ApiError]) -> String {
        let errors: Vec<String> = errors.iter().map(|error| format!("{} ({})", error.message, error.code)).collect();
        let text: String = errors.join("; ").replace(steers_terminal, " ").chars().take(MAX_ERROR_CHARS).collect();
        self.client.credentials.redact(&text)
    }
}

fn encode(text: &str) -> String {
    form_urlencoded::byte_serialize(text.as_bytes()).collect()
}
