//! The connection to the API server, and what its failures mean to an operator.
//!
//! The client never retries by itself, but delays the next request as `Retry-After` asks. It reads the account's token again every minute, so it follows rotation.

mod retry_after;

use std::error::Error;
use std::time::Duration;

use getrandom::SysRng;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use kube::api::ListParams;
use kube::client::ClientBuilder;
use kube::config::Kubeconfig;
use kube::{Api, Client, Config};
use overlay_control::api::Problem;
use overlay_control::{ApiError, Code, ProblemCode};
use overlay_wire::Prefix;
use rand_core::{Rng as _, UnwrapErr};

use self::retry_after::RetryAfterClient;
pub(crate) use self::retry_after::metrics;
use crate::settings::{self, EnvSettings};

/// Where the init container leaves the URL that the kubelet uses.
pub(crate) const SERVER_FILE: &str = "/run/overlay-api/server";
/// The server-side timeout of a watch, in seconds. It lets a quiet watch show that the server is still there.
pub(crate) const WATCH_S: u32 = 45;
/// How long the server may be silent. It is a little longer than a watch.
const READ_TIMEOUT: Duration = Duration::from_secs(WATCH_S as u64 + 4);
/// How long connecting or sending may take.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);
/// How many objects one page of a list has. It bounds the memory that listing takes.
pub(crate) const PAGE_OBJECTS: u32 = 250;

/// Makes a client. It connects at its first request, so an API server that is away is not an error here.
///
/// # Errors
/// When there are no credentials, or the server's URL is malformed.
pub(crate) fn connect(settings: &EnvSettings) -> Result<Client, ApiError> {
    let mut config = credentials()?;
    if let Some(server) = settings.api_server.clone().or_else(server_of_kubelet) {
        config.cluster_url = server.parse().map_err(|error| {
            let next = "set OVERLAY_API_SERVER in the ConfigMap overlay-settings to a URL like https://192.0.2.1:6443";
            ApiError::new(Code::Config, format!("{server} is not the URL of an API server"), format!("{error}"), next)
        })?;
    }
    tracing::info!(server = %config.cluster_url, "using the API server");
    client(config)
}

/// Makes a client with our timeouts.
///
/// # Errors
/// When the certificates or the token cannot be read.
pub(crate) fn client(mut config: Config) -> Result<Client, ApiError> {
    config.connect_timeout = Some(SEND_TIMEOUT);
    config.write_timeout = Some(SEND_TIMEOUT);
    config.read_timeout = Some(READ_TIMEOUT);
    // Otherwise the time that a connection has spent idle would count against the next request.
    config.reset_reader_on_write = true;
    config.default_retry = false;
    config.proxy_url = None;

    // kube takes the process's provider. rustls chooses none by itself, because a build of the workspace has two.
    #[expect(deprecated, reason = "it lacks post-quantum key exchange, and the other would add a second library")]
    let _ = tokio_rustls::rustls::crypto::ring::default_provider().install_default();
    let builder = ClientBuilder::try_from(config).map_err(|error| no_credentials(&error))?;
    Ok(builder.with_layer(&tower::layer::layer_fn(RetryAfterClient::new)).build())
}

/// Jitters a pause to between half and all of it, so that the nodes do not retry together.
pub(crate) fn spread(pause: Duration) -> Duration {
    pause.mul_f64(0.5 + f64::from(UnwrapErr(SysRng).next_u32()) / f64::from(u32::MAX) / 2.0)
}

fn credentials() -> Result<Config, ApiError> {
    if std::env::var_os("KUBECONFIG").is_some_and(|path| !path.is_empty()) {
        return Kubeconfig::read().and_then(Config::try_from).map_err(|error| no_credentials(&error));
    }
    Config::incluster().map_err(|error| no_credentials(&error))
}

fn no_credentials(error: &dyn Error) -> ApiError {
    let next = "run it in a pod that has its service account's token mounted, or set KUBECONFIG";
    ApiError::new(Code::Config, "cannot read the credentials for the API server", error.to_string(), next)
}

fn server_of_kubelet() -> Option<String> {
    settings::parse_server(std::fs::read_to_string(SERVER_FILE).ok()?.trim()).ok()
}

/// The HTTP status with which the server refused a request; `None` if it did not answer.
pub(crate) fn status_code(error: &kube::Error) -> Option<u16> {
    match error {
        kube::Error::Api(status) => Some(status.code),
        _ => None,
    }
}

/// Explains a failed request. `action` completes "cannot …", as "watch Services" does.
///
/// Only a missing permission names the action, so that one outage is one problem however many requests fail.
pub(crate) fn problem(action: &str, error: &kube::Error) -> Problem {
    let see_server = "see `kubectl get --raw '/readyz?verbose'` and the API server's log; the node keeps trying";
    let (what, why, next) = match error {
        kube::Error::Api(status) => match status.code {
            401 => (
                "the API server does not accept this pod's token".to_owned(),
                "the token has expired, or its pod or service account was deleted".to_owned(),
                "the kubelet renews the token by itself; if this lasts, check the node's clock and delete this pod",
            ),
            403 => (
                format!("no permission to {action}"),
                status.message.clone(),
                "run `helm upgrade` or apply overlayd.yaml again, which restores the roles and their bindings",
            ),
            429 | 500.. => (
                "the API server is failing or overloaded".to_owned(),
                format!("it answers with status {}: {}", status.code, status.message),
                see_server,
            ),
            code => {
                (format!("cannot {action}"), format!("the API server answers {code}: {}", status.message), see_server)
            }
        },
        kube::Error::SerdeError(cause) => (
            format!("cannot {action}"),
            format!("the response is not what a Kubernetes API server sends: {cause}"),
            "check OVERLAY_API_SERVER in the ConfigMap overlay-settings, and any proxy in front of the API server",
        ),
        other => (
            "the API server is unreachable".to_owned(),
            root_cause(other),
            "check that the API server runs and that this node reaches it; the first line of this pod's log has its \
             address, which OVERLAY_API_SERVER in the ConfigMap overlay-settings overrides",
        ),
    };
    Problem { code: ProblemCode::KubernetesApi.into(), what, why, next: next.to_owned() }
}

/// The innermost cause, such as "Connection refused". The layers around it only name libraries.
fn root_cause(error: &(dyn Error + 'static)) -> String {
    std::iter::successors(Some(error), |error| (*error).source()).last().unwrap_or(error).to_string()
}

/// The ranges that ClusterIPs come from: the setting, or else those of the ServiceCIDR objects, oldest first. They may
/// overlap. It is empty if the server is too old to have them.
///
/// # Errors
/// When the request fails.
pub(crate) async fn service_ranges(client: &Client, settings: &EnvSettings) -> Result<Vec<Prefix>, kube::Error> {
    if !settings.service_ranges.is_empty() {
        return Ok(settings.service_ranges.clone());
    }
    let mut objects = match Api::<ServiceCIDR>::all(client.clone()).list(&ListParams::default()).await {
        Ok(list) => list.items,
        Err(error) if status_code(&error) == Some(404) => Vec::new(),
        Err(error) => return Err(error),
    };
    objects.sort_by_key(|object| object.metadata.creation_timestamp.as_ref().map(|time| time.0));
    let texts = objects.into_iter().filter_map(|object| object.spec?.cidrs).flatten();
    Ok(texts.filter_map(|text| settings::parse_ranges(&text).ok()).flatten().collect())
}

/// Parses a range as the API does, which accepts bits that are set after its length.
pub(crate) fn parse_cidr(text: &str) -> Option<Prefix> {
    let (address, length) = text.split_once('/')?;
    Prefix::truncating(address.parse().ok()?, length.parse().ok()?).ok()
}

/// Sorts ranges and leaves out those that another one covers. ServiceCIDR objects may overlap.
pub(crate) fn outermost(ranges: impl IntoIterator<Item = Prefix>) -> Vec<Prefix> {
    let mut ranges: Vec<_> = ranges.into_iter().collect();
    ranges.sort_by_key(|range| (range.addr(), range.len()));
    ranges.dedup_by(|later, earlier| earlier.covers(later));
    ranges
}

#[cfg(test)]
mod tests {
    use kube::core::Status;

    use super::*;

    fn refusal(code: u16) -> kube::Error {
        kube::Error::Api(Box::new(Status { code, message: "the reason".to_owned(), ..Status::default() }))
    }

    #[test]
    fn one_outage_is_one_problem_and_each_missing_permission_another() {
        let both = |error: &kube::Error| (problem("watch Services", error), problem("watch Nodes", error));
        let away = kube::Error::Service(Box::new(std::io::Error::other("connection refused")));
        for error in [&away, &refusal(401), &refusal(503)] {
            assert_eq!(both(error).0, both(error).1);
        }
        assert_eq!(both(&away).0.why, "connection refused");
        assert_eq!(both(&refusal(403)).1.what, "no permission to watch Nodes");
    }

    #[test]
    fn covered_ranges_are_left_out() {
        let ranges = |text| settings::parse_ranges(text).unwrap();
        let given = ranges("fd00::/108 10.96.1.0/24 10.96.0.0/24 10.96.0.0/16 10.97.0.0/24 10.96.0.0/16");
        assert_eq!(outermost(given), ranges("10.96.0.0/16 10.97.0.0/24 fd00::/108"));
    }
}
