//! Parses the query string of a Consul client's request.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::FromRequestParts;
use axum::http::StatusCode;
use axum::http::request::Parts;
use getrandom::SysRng;
use overlay_services::consul::{ConsulFilter, duration};
use rand_core::{Rng as _, UnwrapErr};

use super::HttpState;
use super::container_access::RequestClient;
use super::refusal::HttpError;

/// The default and the longest wait of a blocking query.
const USUAL_WAIT: Duration = Duration::from_secs(5 * 60);
const MAX_WAIT: Duration = Duration::from_secs(10 * 60);
/// Unsupported filters. They are refused, because ignoring them would give a wrong answer.
const FILTERS: [&str; 5] = ["filter", "ns", "partition", "peer", "sg"];

/// Query parameters, in order.
#[derive(Clone, Debug, Default)]
pub(super) struct QueryParams(Vec<(String, String)>);

impl QueryParams {
    pub(super) fn new(text: &str) -> Self {
        Self(form_urlencoded::parse(text.as_bytes()).into_owned().collect())
    }

    /// The first value of a name.
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
    }

    /// Every value of a name.
    pub(super) fn all(&self, name: &str) -> Vec<String> {
        self.0.iter().filter(|(known, _)| known == name).map(|(_, value)| value.clone()).collect()
    }

    pub(super) fn into_pairs(self) -> impl Iterator<Item = (String, String)> {
        self.0.into_iter()
    }

    /// Whether a parameter is present and not false.
    pub(super) fn is_set(&self, name: &str) -> bool {
        self.get(name).is_some_and(|value| !["0", "f", "false"].contains(&value.to_ascii_lowercase().as_str()))
    }
}

impl<S: Sync> FromRequestParts<S> for QueryParams {
    type Rejection = std::convert::Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Self::Rejection> {
        Ok(Self::new(parts.uri.query().unwrap_or_default()))
    }
}

/// A read request of a Consul client.
#[derive(Clone, Debug)]
pub(super) struct ConsulQuery {
    pub(super) client: RequestClient,
    pub(super) path: String,
    pub(super) pairs: QueryParams,
    pub(super) filter: ConsulFilter,
    /// The index that the client knows. The query blocks until it changes.
    pub(super) index: Option<u64>,
    /// The longest time to block.
    pub(super) wait: Duration,
}

impl ConsulQuery {
    pub(super) fn new(
        client: RequestClient,
        path: &str,
        pairs: QueryParams,
        datacenter: &str,
    ) -> Result<Self, HttpError> {
        let bad = |message: String| HttpError::new(StatusCode::BAD_REQUEST, message);
        let is_given = |name: &&str| pairs.get(name).is_some_and(|value| !["", "default"].contains(&value));
        if let Some(name) = FILTERS.into_iter().find(|name| is_given(name)) {
            return Err(bad(format!("{name}: it is not supported, and ignoring it would give a wrong response")));
        }
        if let Some(other) = pairs.get("dc").filter(|dc| !dc.is_empty() && *dc != datacenter) {
            let message = format!("No path to datacenter {}", other.escape_debug());
            return Err(HttpError::new(StatusCode::INTERNAL_SERVER_ERROR, message));
        }
        let index = match pairs.get("index").filter(|text| !text.is_empty()) {
            Some(text) => Some(text.parse::<u64>().map_err(|_| bad("Invalid index".to_owned()))?),
            None => None,
        };
        let wait = match pairs.get("wait").filter(|text| !text.is_empty()) {
            Some(text) => duration(text).ok_or_else(|| bad("Invalid wait time: write 10s or 5m".to_owned()))?,
            None => USUAL_WAIT,
        };
        let wait = if wait.is_zero() { USUAL_WAIT } else { wait.min(MAX_WAIT) };
        // Jitter keeps clients that started together from returning together.
        let jitter = (wait / 16).mul_f64(f64::from(UnwrapErr(SysRng).next_u32()) / f64::from(u32::MAX));
        let meta = pairs.all("node-meta").into_iter();
        let filter = ConsulFilter {
            tags: pairs.all("tag").into_iter().filter(|tag| !tag.is_empty()).collect(),
            node_meta: meta.map(|pair| pair.split_once(':').map_or((pair.clone(), String::new()), owned)).collect(),
            passing: pairs.is_set("passing"),
            near: pairs.get("near").map(str::to_owned),
        };
        // Clients send 0 before they know an index.
        Ok(Self {
            client,
            path: path.to_owned(),
            filter,
            index: index.filter(|index| *index != 0),
            wait: wait + jitter,
            pairs,
        })
    }
}

fn owned((key, value): (&str, &str)) -> (String, String) {
    (key.to_owned(), value.to_owned())
}

impl FromRequestParts<Arc<HttpState>> for ConsulQuery {
    type Rejection = HttpError;

    async fn from_request_parts(parts: &mut Parts, http: &Arc<HttpState>) -> Result<Self, HttpError> {
        let client = RequestClient::from_request_parts(parts, http).await?;
        let config = http.parts.settings.config.load();
        let pairs = QueryParams::new(parts.uri.query().unwrap_or_default());
        let mut query = Self::new(client, parts.uri.path(), pairs, &config.services.datacenter)?;
        // Every client is on this host.
        if let Some(near) = query.filter.near.as_mut().filter(|near| ["_agent", "_ip"].contains(&near.as_str())) {
            near.clone_from(&config.node.name);
        }
        Ok(query)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn query(text: &str) -> Result<ConsulQuery, HttpError> {
        ConsulQuery::new(RequestClient(None), "/", QueryParams::new(text), "overlay")
    }

    #[test]
    fn questions_of_known_clients_are_understood() {
        let prometheus = query("index=77&stale=&wait=120000ms&tag=a&tag=b&dc=overlay&node-meta=zone%3Az1").unwrap();
        assert_eq!((prometheus.index, prometheus.filter.tags.len()), (Some(77), 2));
        assert_eq!(prometheus.filter.node_meta, [("zone".to_owned(), "z1".to_owned())]);
        assert!((120.0..=127.5).contains(&prometheus.wait.as_secs_f64()));
        // The first request of npm's `consul`.
        assert_eq!(query("index=0&wait=2s").unwrap().index, None);
        assert!(query("passing").unwrap().filter.passing && query("passing=True").unwrap().filter.passing);
        assert!(!query("passing=false").unwrap().filter.passing);
    }

    #[test]
    fn wait_above_ten_minutes_is_cut_before_the_jitter_is_added() {
        let most = Duration::from_secs(600);
        for text in ["wait=10m", "wait=11m", "wait=100h"] {
            assert!((most..=most + most / 16).contains(&query(text).unwrap().wait), "{text}");
        }
    }

    #[test]
    fn wrong_questions_have_their_codes() {
        for (text, status) in [
            ("index=x", 400),
            ("index=-1", 400),
            ("wait=x", 400),
            ("wait=-1s", 400),
            ("filter=a", 400),
            ("ns=a", 400),
            ("dc=other", 500),
        ] {
            assert_eq!(query(text).unwrap_err().status.as_u16(), status, "{text}");
        }
        assert!(query("ns=default&unknown=1").is_ok());
    }
}
