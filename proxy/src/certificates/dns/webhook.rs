//! Changes a record through a webhook, in the format of lego's provider `httpreq`.

use hyper::Method;
use serde_json::json;

use super::error::DnsError;
use super::http::HttpClient;
use super::record::{ChallengeRecord, RecordChange};
use crate::certificates::credentials::{Webhook, WebhookMode};

pub(super) async fn apply(
    webhook: &Webhook,
    client: &HttpClient<'_>,
    change: RecordChange,
    record: &ChallengeRecord,
) -> Result<(), DnsError> {
    let path = match change {
        RecordChange::Add => "present",
        RecordChange::Remove => "cleanup",
    };
    let body = match webhook.mode {
        WebhookMode::Record => json!({ "fqdn": format!("{}.", record.name), "value": record.value() }),
        WebhookMode::Raw => {
            json!({ "domain": record.domain, "token": record.token(), "keyAuth": record.key_authorization })
        }
    };

    // The response's body is never shown. It may have the webhook's own credentials, which we could not recognise.
    let status = client.send(Method::POST, &webhook.endpoint, path, &webhook.login, Some(body)).await?.status();
    if status.is_success() { Ok(()) } else { Err(DnsError::Webhook(status)) }
}
